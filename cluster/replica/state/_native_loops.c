/* Loops over the timelines of one step: `loops.py` does the same in Python, and says why.
 * The rules and the row layout here have other copies: see docs/internals/safety-rules.md. */
#include "_native_timelines.h"

#include <structmember.h>

const char *const slot_names[SLOTS] = {
    "accepted", "ballot", "checked", "chosen", "digest", "last_write_batch", "deleted_spans", "accepted_record",
    "floor", "forgotten", "ids", "incoming", "key", "log_bytes", "log_low", "log_split", "noted", "open_bytes",
    "origin", "promised", "proposal", "settles", "stamp", "waiting", "wiped", "written",
};

typedef struct {
    const char *start;
    Py_ssize_t size;
} Piece;

static Piece piece_of(PyObject *bytes) { return (Piece){PyBytes_AS_STRING(bytes), PyBytes_GET_SIZE(bytes)}; }

static PyObject *joined(const Piece *pieces, int count) {
    Py_ssize_t size = 0;
    for (int piece = 0; piece < count; piece++)
        size += pieces[piece].size;
    PyObject *whole = PyBytes_FromStringAndSize(NULL, size);
    if (whole == NULL)
        return NULL;
    char *at = PyBytes_AS_STRING(whole);
    for (int piece = 0; piece < count; piece++) {
        memcpy(at, pieces[piece].start, (size_t)pieces[piece].size);
        at += pieces[piece].size;
    }
    return whole;
}

enum { TIMELINES, REQUEST_IDS, KINDS, ITEMS, CONTENTS, WRITTEN, BATCH, HEADS, ACCEPT_ARGUMENTS };
enum { RECORD_HEAD, PUT_HEAD, DELETE_HEAD, META_ROW, HEADS_COUNT };

enum { LOG_NAMES, LOG_ROWS, META_NAMES, META_ROWS, ITEM_NAMES, ITEM_ROWS, ROW_LISTS };

static int accept_one(const Loops *self, PyObject *const *given, PyObject *timeline, PyObject *request_id, int kind,
                      PyObject *item, PyObject *content, PyObject *const *lists) {
    PyObject *key = get_bytes(self, timeline, KEY);
    long long chosen;
    if (key == NULL || get_number(self, timeline, CHOSEN, &chosen) < 0)
        return -1;
    if (kind > 1 || PyBytes_GET_SIZE(item) > 255 || chosen < 0) {
        PyErr_SetString(PyExc_ValueError, "not an entry of the usual kind");
        return -1;
    }
    char version[8];
    for (int byte = 0; byte < 8; byte++)
        version[byte] = (char)((unsigned long long)(chosen + 1) >> (56 - 8 * byte));
    PyObject *const *heads = &PyTuple_GET_ITEM(given[HEADS], 0);
    char after_id[6] = {(char)0xC4, 1, (char)kind, (char)0x91, (char)0xC4, (char)PyBytes_GET_SIZE(item)};
    Piece record[] = {piece_of(heads[RECORD_HEAD]), piece_of(request_id), {after_id, 6}, piece_of(item), {"\xC3", 1}};
    Piece row[] = {piece_of(heads[PUT_HEAD + kind]), piece_of(content)};
    Piece log_name[] = {{"L", 1}, piece_of(key), {version, 8}};
    Piece row_name[] = {{"R", 1}, piece_of(key), piece_of(item), {version, 8}};
    Py_ssize_t size = PyBytes_GET_SIZE(content);
    for (int piece = 0; piece < 5; piece++)
        size += record[piece].size;
    if (append_and_release(lists[LOG_NAMES], joined(log_name, 3)) < 0 ||
        append_and_release(lists[LOG_ROWS], joined(record, 5)) < 0 ||
        append_and_release(lists[ITEM_NAMES], joined(row_name, 4)) < 0 ||
        append_and_release(lists[ITEM_ROWS], joined(row, 2)) < 0)
        return -1;
    if (!chosen) {
        Piece meta_row[] = {{"M", 1}, piece_of(key)};
        if (append_and_release(lists[META_NAMES], joined(meta_row, 2)) < 0 ||
            PyList_Append(lists[META_ROWS], heads[META_ROW]) < 0)
            return -1;
    }
    PyObject *number = PyLong_FromLong(kind);
    PyObject *facts = number == NULL ? NULL : PyTuple_Pack(4, given[WRITTEN], request_id, number, item);
    Py_XDECREF(number);
    if (put(self, timeline, ACCEPTED_RECORD, facts) < 0 ||
        put(self, timeline, OPEN_BYTES, PyLong_FromSsize_t(size)) < 0)
        return -1;
    return put(self, timeline, LAST_WRITE_BATCH, Py_NewRef(given[BATCH]));
}

/* accept_all(timelines, request ids, kinds, items, contents, written, batch, heads): see `loops.py`. */
static PyObject *loops_accept_all(Loops *self, PyObject *const *given, Py_ssize_t count) {
    if (count != ACCEPT_ARGUMENTS || !PyList_Check(given[TIMELINES]) || !PyList_Check(given[REQUEST_IDS]) ||
        !PyBytes_Check(given[KINDS]) || !PyList_Check(given[ITEMS]) || !PyList_Check(given[CONTENTS]) ||
        !PyLong_Check(given[WRITTEN]) || !PyLong_Check(given[BATCH]) ||
        !PyTuple_Check(given[HEADS]) || PyTuple_GET_SIZE(given[HEADS]) != HEADS_COUNT) {
        PyErr_SetString(PyExc_TypeError, "pass five columns, a time, a batch and four heads");
        return NULL;
    }
    for (int head = 0; head < HEADS_COUNT; head++) {
        if (!PyBytes_Check(PyTuple_GET_ITEM(given[HEADS], head))) {
            PyErr_SetString(PyExc_TypeError, "heads must be bytes");
            return NULL;
        }
    }
    Py_ssize_t size = PyList_GET_SIZE(given[TIMELINES]);
    if (size != PyList_GET_SIZE(given[REQUEST_IDS]) || size != PyBytes_GET_SIZE(given[KINDS]) ||
        size != PyList_GET_SIZE(given[ITEMS]) || size != PyList_GET_SIZE(given[CONTENTS])) {
        PyErr_SetString(PyExc_ValueError, "the columns differ in length");
        return NULL;
    }
    PyObject *lists[ROW_LISTS] = {NULL}, *both = NULL;
    for (int list = 0; list < ROW_LISTS; list++) {
        if ((lists[list] = PyList_New(0)) == NULL)
            goto done;
    }
    for (Py_ssize_t index = 0; index < size; index++) {
        PyObject *timeline = timeline_at(self, given[TIMELINES], index);
        PyObject *request_id = timeline == NULL ? NULL : bytes_at(given[REQUEST_IDS], index);
        PyObject *item = request_id == NULL ? NULL : bytes_at(given[ITEMS], index);
        PyObject *content = item == NULL ? NULL : bytes_at(given[CONTENTS], index);
        int kind = (unsigned char)PyBytes_AS_STRING(given[KINDS])[index];
        int failed = content == NULL || accept_one(self, given, timeline, request_id, kind, item, content, lists) < 0;
        Py_XDECREF(timeline);
        Py_XDECREF(request_id);
        Py_XDECREF(item);
        Py_XDECREF(content);
        if (failed)
            goto done;
    }
    for (int list = META_NAMES; list < ROW_LISTS; list++) { /* names behind names, rows behind rows */
        if (PyList_SetSlice(lists[list % 2], PY_SSIZE_T_MAX, PY_SSIZE_T_MAX, lists[list]) < 0)
            goto done;
    }
    both = PyTuple_Pack(2, lists[LOG_NAMES], lists[LOG_ROWS]);
done:
    for (int list = 0; list < ROW_LISTS; list++)
        Py_XDECREF(lists[list]);
    return both;
}

/* Remember the id of a chosen entry, and forget those of entries up to `oldest`. Return -1 on an error. */
static int remember(PyObject *ids, PyObject *request_id, PyObject *entry, long long oldest, Py_ssize_t *more) {
    Py_ssize_t before = PyDict_GET_SIZE(ids);
    if (PyDict_SetItem(ids, request_id, entry) < 0)
        return -1;
    while (oldest > 0 && PyDict_GET_SIZE(ids)) {
        PyObject *first, *at;
        Py_ssize_t place = 0;
        if (!PyDict_Next(ids, &place, &first, &at))
            break;
        long long number = PyLong_AsLongLong(at);
        if (number == -1 && PyErr_Occurred())
            return -1;
        if (number > oldest)
            break;
        Py_INCREF(first);
        int failed = PyDict_DelItem(ids, first);
        Py_DECREF(first);
        if (failed < 0)
            return -1;
    }
    *more += PyDict_GET_SIZE(ids) - before;
    return 0;
}

enum { CHOSEN_ONES, KEYS, ID_COLUMN, LONG_ONES, BUSY_ONES, OTHERS, CHOSEN_LISTS };

typedef struct {
    PyObject *ballot, *stamp; /* the last one that a timeline got, or NULL */
    long long window, most_entries, most_bytes;
    Py_ssize_t more;
    PyObject *lists[CHOSEN_LISTS];
} Choice;

/* Return a number as the same object as the `last` one, if it is equal: that saves time and memory. */
static PyObject *shared_number(long long number, PyObject **last) {
    if (*last == NULL || PyLong_AsLongLong(*last) != number)
        Py_XSETREF(*last, PyLong_FromLongLong(number));
    return Py_XNewRef(*last);
}

/* Apply an entry of one timeline. Return 0 if it is not of the usual kind, -1 on an error. */
static int choose_one(const Loops *self, PyObject *timeline, PyObject *entry, Choice *choice) {
    long long chosen, log_bytes, open_bytes, log_low, stamp, number = PyLong_AsLongLong(entry);
    PyObject *accepted = get(self, timeline, ACCEPTED), *facts = get(self, timeline, ACCEPTED_RECORD);
    PyObject *ids = get(self, timeline, IDS), *key = get(self, timeline, KEY);
    if ((number == -1 && PyErr_Occurred()) || accepted == NULL || facts == NULL || ids == NULL || key == NULL ||
        get_number(self, timeline, CHOSEN, &chosen) < 0 || get_number(self, timeline, LOG_BYTES, &log_bytes) < 0 ||
        get_number(self, timeline, LOG_LOW, &log_low) < 0 || get_number(self, timeline, OPEN_BYTES, &open_bytes) < 0 ||
        get_number(self, timeline, STAMP, &stamp) < 0)
        return -1;
    if (chosen + 1 != number || !PyTuple_CheckExact(facts))
        return 0;
    int same = accepted == choice->ballot ? 1 : PyObject_RichCompareBool(accepted, choice->ballot, Py_EQ);
    if (same <= 0)
        return same;
    if (PyTuple_GET_SIZE(facts) != 4 || !PyBytes_Check(PyTuple_GET_ITEM(facts, 1)) ||
        !(ids == Py_None || PyDict_CheckExact(ids))) {
        PyErr_SetString(PyExc_TypeError, "not an entry of the usual kind");
        return -1;
    }
    PyObject *request_id = PyTuple_GET_ITEM(facts, 1), *no_ballot = self->no_ballot;
    PyObject **lists = choice->lists;
    Py_ssize_t index = PyList_GET_SIZE(lists[CHOSEN_ONES]);
    if (PyList_Append(lists[CHOSEN_ONES], timeline) < 0 || PyList_Append(lists[KEYS], key) < 0 ||
        PyList_Append(lists[ID_COLUMN], request_id) < 0 ||
        (ids != Py_None && remember(ids, request_id, entry, number - choice->window, &choice->more) < 0))
        return -1;
    if (stamp_of(request_id) > stamp &&
        put(self, timeline, STAMP, shared_number(stamp_of(request_id), &choice->stamp)) < 0)
        return -1;
    log_bytes += open_bytes;
    if (put(self, timeline, CHOSEN, Py_NewRef(entry)) < 0 ||
        put(self, timeline, LOG_BYTES, PyLong_FromLongLong(log_bytes)) < 0 ||
        put(self, timeline, BALLOT, Py_NewRef(choice->ballot)) < 0 ||
        put(self, timeline, ORIGIN, Py_NewRef(PyTuple_GET_ITEM(choice->ballot, 1))) < 0 ||
        put(self, timeline, ACCEPTED, Py_NewRef(no_ballot)) < 0 ||
        put(self, timeline, PROMISED, Py_NewRef(no_ballot)) < 0 ||
        put(self, timeline, ACCEPTED_RECORD, Py_NewRef(Py_None)) < 0)
        return -1;
    int is_long = number - log_low >= choice->most_entries || log_bytes >= choice->most_bytes;
    int busy = is_long ? 0 : is_busy(self, timeline);
    if (busy < 0)
        return -1;
    if (is_long || busy)
        return append_and_release(lists[is_long ? LONG_ONES : BUSY_ONES], PyLong_FromSsize_t(index)) < 0 ? -1 : 1;
    return 1;
}

/* choose_all(timelines, entries, ballot, window, entries of a long log, its bytes): see `loops.py`. */
static PyObject *loops_choose_all(Loops *self, PyObject *arguments) {
    PyObject *timelines, *entries, *found = NULL;
    Choice choice = {0};
    if (!PyArg_ParseTuple(arguments, "O!O!O!LLL", &PyList_Type, &timelines, &PyList_Type, &entries, &PyTuple_Type,
                          &choice.ballot, &choice.window, &choice.most_entries, &choice.most_bytes))
        return NULL;
    if (PyTuple_GET_SIZE(choice.ballot) != 2 || PyList_GET_SIZE(timelines) != PyList_GET_SIZE(entries)) {
        PyErr_SetString(PyExc_ValueError, "pass as many entries as timelines, and a ballot");
        return NULL;
    }
    PyObject **lists = choice.lists;
    for (int list = 0; list < CHOSEN_LISTS; list++) {
        if ((lists[list] = PyList_New(0)) == NULL)
            goto done;
    }
    for (Py_ssize_t index = 0; index < PyList_GET_SIZE(timelines); index++) {
        int done = 0;
        if (PyList_GET_ITEM(timelines, index) != Py_None) {
            PyObject *timeline = timeline_at(self, timelines, index);
            PyObject *entry = timeline == NULL ? NULL : element(entries, index);
            done = entry == NULL ? -1 : choose_one(self, timeline, entry, &choice);
            Py_XDECREF(timeline);
            Py_XDECREF(entry);
        }
        if (done < 0 || (!done && append_and_release(lists[OTHERS], PyLong_FromSsize_t(index)) < 0))
            goto done;
    }
    found = Py_BuildValue("(OOOnOOO)", lists[CHOSEN_ONES], lists[KEYS], lists[ID_COLUMN], choice.more, lists[LONG_ONES],
                          lists[BUSY_ONES], lists[OTHERS]);
done:
    for (int list = 0; list < CHOSEN_LISTS; list++)
        Py_XDECREF(lists[list]);
    Py_XDECREF(choice.stamp);
    return found;
}

/* changes(changed, durable, waiting): see `loops.py`. */
static PyObject *loops_changes(Loops *self, PyObject *arguments) {
    PyObject *changed, *waiting, *found = NULL;
    long long durable;
    if (!PyArg_ParseTuple(arguments, "O!LO!", &PyList_Type, &changed, &durable, &PyList_Type, &waiting))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(changed), dirty = 0, clean = 0;
    PyObject *dirty_ones = PyBytes_FromStringAndSize(NULL, DIGEST_BYTES * count);
    PyObject *clean_ones = PyBytes_FromStringAndSize(NULL, DIGEST_BYTES * count);
    PyObject *versions = PyBytes_FromStringAndSize(NULL, 8 * count), *none = PyLong_FromLong(DIRTY);
    if (dirty_ones == NULL || clean_ones == NULL || versions == NULL || none == NULL)
        goto done;
    for (Py_ssize_t index = 0; index < count; index++) {
        PyObject *timeline = timeline_at(self, changed, index);
        if (timeline == NULL)
            goto done;
        long long version = DIRTY, noted, batch;
        PyObject *accepted = get(self, timeline, ACCEPTED), *digest = get_bytes(self, timeline, DIGEST);
        int is_open = accepted == NULL || digest == NULL ? -1 : accepted != self->no_ballot;
        if (is_open > 0)
            is_open = PyObject_RichCompareBool(accepted, self->no_ballot, Py_NE);
        int failed = is_open < 0 || get_number(self, timeline, LAST_WRITE_BATCH, &batch) < 0 ||
                     get_number(self, timeline, NOTED, &noted) < 0 ||
                     (!is_open && batch > durable && PyList_Append(waiting, timeline) < 0) ||
                     (!is_open && batch <= durable && get_number(self, timeline, CHOSEN, &version) < 0);
        if (!failed && PyBytes_GET_SIZE(digest) != DIGEST_BYTES) {
            PyErr_SetString(PyExc_ValueError, "a digest has another length");
            failed = 1;
        }
        if (!failed && noted != version) {
            const char *name = PyBytes_AS_STRING(digest);
            if (version == DIRTY) {
                memcpy(PyBytes_AS_STRING(dirty_ones) + DIGEST_BYTES * dirty++, name, DIGEST_BYTES);
                put(self, timeline, NOTED, Py_NewRef(none));
            } else {
                memcpy(PyBytes_AS_STRING(versions) + 8 * clean, &version, 8);
                memcpy(PyBytes_AS_STRING(clean_ones) + DIGEST_BYTES * clean++, name, DIGEST_BYTES);
                put(self, timeline, NOTED, Py_NewRef(get(self, timeline, CHOSEN)));
            }
        }
        Py_DECREF(timeline);
        if (failed)
            goto done;
    }
    if (_PyBytes_Resize(&dirty_ones, DIGEST_BYTES * dirty) == 0 &&
        _PyBytes_Resize(&clean_ones, DIGEST_BYTES * clean) == 0 && _PyBytes_Resize(&versions, 8 * clean) == 0)
        found = PyTuple_Pack(3, dirty_ones, clean_ones, versions);
done:
    Py_XDECREF(dirty_ones);
    Py_XDECREF(clean_ones);
    Py_XDECREF(versions);
    Py_XDECREF(none);
    return found;
}

/* Return the place of an attribute in the objects of a class with `__slots__`, -1 with an exception if it has none. */
static Py_ssize_t offset_of(PyTypeObject *type, const char *name) {
    PyObject *member = PyObject_GetAttrString((PyObject *)type, name);
    if (member == NULL)
        return -1;
    Py_ssize_t offset = -1;
    if (Py_IS_TYPE(member, &PyMemberDescr_Type) && PyDescr_TYPE(member) == type &&
        ((PyMemberDescrObject *)member)->d_member->type == T_OBJECT_EX)
        offset = ((PyMemberDescrObject *)member)->d_member->offset;
    else
        PyErr_Format(PyExc_TypeError, "%s is no slot of %R", name, type);
    Py_DECREF(member);
    return offset;
}

static PyObject *loops_new(PyTypeObject *type, PyObject *arguments, PyObject *named) {
    static char *names[] = {"timeline", "no_ballot", NULL};
    PyObject *timeline, *no_ballot;
    if (!PyArg_ParseTupleAndKeywords(arguments, named, "O!O!", names, &PyType_Type, &timeline, &PyTuple_Type,
                                     &no_ballot))
        return NULL;
    Loops *self = (Loops *)type->tp_alloc(type, 0);
    if (self == NULL)
        return NULL;
    self->type = (PyTypeObject *)Py_NewRef(timeline);
    self->no_ballot = Py_NewRef(no_ballot);
    for (int slot = 0; slot < SLOTS; slot++) {
        if ((self->offsets[slot] = offset_of(self->type, slot_names[slot])) < 0) {
            Py_DECREF(self);
            return NULL;
        }
    }
    if (self->type->tp_base != &PyBaseObject_Type || self->type->tp_dictoffset || self->type->tp_weaklistoffset) {
        PyErr_Format(PyExc_TypeError, "%R has more than slots", timeline); /* `loops_begin` copies nothing else */
        Py_DECREF(self);
        return NULL;
    }
    return (PyObject *)self;
}

static void loops_dealloc(Loops *self) {
    PyTypeObject *type = Py_TYPE(self);
    Py_XDECREF(self->type);
    Py_XDECREF(self->no_ballot);
    type->tp_free(self);
    Py_DECREF(type);
}

static PyMethodDef loops_methods[] = {
    {"accept_all", FAST(loops_accept_all), METH_FASTCALL, "Accept one item for each timeline; return names and rows."},
    {"choose_all", (PyCFunction)loops_choose_all, METH_VARARGS, "Apply the accepted entries of timelines."},
    {"claim_all", FAST(loops_claim_all), METH_FASTCALL, "Take the right to the next entry for common requests."},
    {"admit_all", FAST(loops_admit_all), METH_FASTCALL, "Begin to accept common entries of a peer."},
    {"find", FAST(loops_find), METH_FASTCALL, "Return the timelines in memory that have these keys."},
    {"chosen_of", (PyCFunction)loops_chosen_of, METH_O, "Return the last chosen entry of each timeline."},
    {"begin", FAST(loops_begin), METH_FASTCALL, "Return timelines without entries."},
    {"from_meta_rows", FAST(loops_from_meta_rows), METH_FASTCALL, "Return timelines as their meta rows record them."},
    {"meta_rows", (PyCFunction)loops_meta_rows, METH_O, "Return the rows that record how far timelines are chosen."},
    {"changes", (PyCFunction)loops_changes, METH_VARARGS, "Return what the version cache has to record."},
    {"plain_rows", (PyCFunction)loops_plain_rows, METH_VARARGS, "Append rows to the columns of an answer."},
    {"framed_rows", (PyCFunction)loops_framed_rows, METH_VARARGS, "Return rows as the input of a digest."},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot loops_slots[] = {
    {Py_tp_doc, "The loops of `loops.py`, over objects of a class."},
    {Py_tp_new, loops_new},
    {Py_tp_dealloc, loops_dealloc},
    {Py_tp_methods, loops_methods},
    {0, NULL},
};

PyType_Spec loops_spec = {
    .name = "timetier.cluster.replica.state._native.Loops",
    .basicsize = sizeof(Loops),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = loops_slots,
};
