/* Timelines in memory, and rows that record them: `loops.py` does the same in Python, and says why.
 * The layout of meta rows has another copy: see docs/internals/safety-rules.md. */
#include "_native_timelines.h"

/* find(timelines in memory, keys): see `loops.py`. */
PyObject *loops_find(Loops *self, PyObject *const *given, Py_ssize_t count) {
    if (count != 2 || !PyDict_Check(given[0]) || !PyList_Check(given[1])) {
        PyErr_SetString(PyExc_TypeError, "pass a dict of timelines, and a list of keys");
        return NULL;
    }
    PyObject *found = PyList_GetSlice(given[1], 0, PY_SSIZE_T_MAX); /* each key is replaced by its timeline */
    /* Bytes keep their hash. Without it a look-up is so short that the CPU waits for the memory of several at once. */
    for (Py_ssize_t index = 0; found != NULL && index < PyList_GET_SIZE(found); index++) {
        PyObject *key = bytes_at(found, index);
        if (key == NULL || PyObject_Hash(key) == -1)
            Py_CLEAR(found);
        Py_XDECREF(key);
    }
    for (Py_ssize_t index = 0; found != NULL && index < PyList_GET_SIZE(found); index++) {
        PyObject *key = PyList_GET_ITEM(found, index), *timeline = PyDict_GetItemWithError(given[0], key);
        if (timeline == NULL && PyErr_Occurred()) {
            Py_DECREF(found);
            return NULL;
        }
        FETCH((void *)((uintptr_t)timeline + (size_t)self->offsets[CHOSEN]));
        PyList_SET_ITEM(found, index, Py_NewRef(timeline == NULL ? Py_None : timeline));
        Py_DECREF(key);
    }
    return found;
}

/* chosen_of(timelines): see `loops.py`. */
PyObject *loops_chosen_of(Loops *self, PyObject *timelines) {
    if (!PyList_Check(timelines)) {
        PyErr_SetString(PyExc_TypeError, "pass a list of timelines");
        return NULL;
    }
    PyObject *found = PyList_New(0);
    for (Py_ssize_t index = 0; found != NULL && index < PyList_GET_SIZE(timelines); index++) {
        PyObject *timeline = PyList_GET_ITEM(timelines, index), *chosen;
        if (timeline == Py_None)
            chosen = PyLong_FromLong(-1);
        else if (Py_IS_TYPE(timeline, self->type))
            chosen = Py_XNewRef(get(self, timeline, CHOSEN));
        else
            chosen = PyErr_Format(PyExc_TypeError, "element %zd is no timeline", index);
        if (append_and_release(found, chosen) < 0)
            Py_CLEAR(found);
    }
    return found;
}

/* Return a copy of a timeline without entries that has another key. */
static PyObject *copy_of(const Loops *self, PyObject *empty, PyObject *key, PyObject *digest) {
    PyObject *copy = self->type->tp_alloc(self->type, 0);
    if (copy == NULL)
        return NULL;
    for (Py_ssize_t at = sizeof(PyObject); at < self->type->tp_basicsize; at += (Py_ssize_t)sizeof(PyObject *))
        *(PyObject **)((char *)copy + at) = Py_XNewRef(*(PyObject **)((char *)empty + at));
    if (put(self, copy, KEY, Py_NewRef(key)) < 0 || put(self, copy, DIGEST, Py_NewRef(digest)) < 0 ||
        put(self, copy, WAITING, PyDict_New()) < 0 || put(self, copy, SETTLES, PyList_New(0)) < 0) {
        Py_DECREF(copy);
        return NULL;
    }
    return copy;
}

/* begin(keys, digests, an empty timeline): see `loops.py`. */
PyObject *loops_begin(Loops *self, PyObject *const *given, Py_ssize_t count) {
    if (count != 3 || !PyList_Check(given[0]) || !PyList_Check(given[1]) || !Py_IS_TYPE(given[2], self->type)) {
        PyErr_SetString(PyExc_TypeError, "pass keys, digests and a timeline");
        return NULL;
    }
    if (PyList_GET_SIZE(given[0]) != PyList_GET_SIZE(given[1])) {
        PyErr_SetString(PyExc_ValueError, "the columns differ in length");
        return NULL;
    }
    PyObject *begun = PyList_New(0);
    for (Py_ssize_t index = 0; begun != NULL && index < PyList_GET_SIZE(given[0]); index++) {
        PyObject *key = bytes_at(given[0], index), *digest = key == NULL ? NULL : bytes_at(given[1], index);
        if (digest == NULL || append_and_release(begun, copy_of(self, given[2], key, digest)) < 0)
            Py_CLEAR(begun);
        Py_XDECREF(key);
        Py_XDECREF(digest);
    }
    return begun;
}

enum { META_CHOSEN, META_FLOOR, META_LOG_LOW, META_WIPED, META_PROMISED_ENTRY, META_BALLOT, META_LOG_SPLIT = 9,
       META_LOG_BYTES, META_CHECKED, META_FORGOTTEN, META_WRITTEN, META_NUMBERS };

#define BALLOT_NUMBERS (META_LOG_SPLIT - META_BALLOT)
#define MORE_TAG 0xC1

static const struct {
    int place, slot;
} facts[] = {{META_CHOSEN, CHOSEN},   {META_FLOOR, FLOOR},         {META_LOG_LOW, LOG_LOW},
             {META_WIPED, WIPED},     {META_LOG_SPLIT, LOG_SPLIT},   {META_LOG_BYTES, LOG_BYTES},
             {META_CHECKED, CHECKED}, {META_FORGOTTEN, FORGOTTEN}, {META_WRITTEN, LAST_WRITE}};

/* Read the numbers of a meta row, little-endian as this machine is. Return `is_plain_meta`: see `rows.py`. */
static int read_meta_row(PyObject *row, long long *numbers) {
    const char *start = PyBytes_AS_STRING(row), *more = start + 8 * META_CHECKED;
    memset(numbers, 0, 8 * META_NUMBERS);
    if (PyBytes_GET_SIZE(row) == 8 * META_NUMBERS + 1 && (unsigned char)*more == MORE_TAG)
        memcpy(numbers + META_CHECKED, more + 1, 8 * (META_NUMBERS - META_CHECKED));
    else if (PyBytes_GET_SIZE(row) != 8 * META_CHECKED)
        return 0;
    memcpy(numbers, start, 8 * META_CHECKED);
    return numbers[META_CHOSEN] > 0 && numbers[META_PROMISED_ENTRY] < 0;
}

/* Give an empty timeline the `numbers` of a plain meta row, and the ballot in them. Return -1 on an error. */
static int fill(const Loops *self, PyObject *timeline, const long long *numbers, PyObject *ballot) {
    for (size_t fact = 0; fact < sizeof(facts) / sizeof(facts[0]); fact++) {
        if (put(self, timeline, facts[fact].slot, PyLong_FromLongLong(numbers[facts[fact].place])) < 0)
            return -1;
    }
    put(self, timeline, BALLOT, Py_NewRef(ballot));
    put(self, timeline, ORIGIN, Py_NewRef(PyTuple_GET_ITEM(ballot, 1)));
    long long stamp = numbers[META_LOG_LOW] <= numbers[META_CHOSEN] ? -1 - numbers[META_PROMISED_ENTRY] : 0;
    return put(self, timeline, STAMP, PyLong_FromLongLong(stamp));
}

/* from_meta_rows(keys, digests, rows, an empty timeline): see `loops.py`. */
PyObject *loops_from_meta_rows(Loops *self, PyObject *const *given, Py_ssize_t count) {
    if (count != 4 || !PyList_Check(given[2])) {
        PyErr_SetString(PyExc_TypeError, "pass keys, digests, meta rows and a timeline");
        return NULL;
    }
    PyObject *found = loops_begin(self, (PyObject *[]){given[0], given[1], given[3]}, 3), *ballot = NULL;
    if (found != NULL && PyList_GET_SIZE(found) != PyList_GET_SIZE(given[2])) {
        PyErr_SetString(PyExc_ValueError, "the columns differ in length");
        Py_CLEAR(found);
    }
    long long numbers[META_NUMBERS], last[BALLOT_NUMBERS] = {0};
    for (Py_ssize_t index = 0; found != NULL && index < PyList_GET_SIZE(found); index++) {
        PyObject *row = bytes_at(given[2], index);
        int is_plain = row == NULL ? -1 : read_meta_row(row, numbers);
        Py_XDECREF(row);
        if (is_plain > 0 && (ballot == NULL || memcmp(last, numbers + META_BALLOT, sizeof(last)))) {
            memcpy(last, numbers + META_BALLOT, sizeof(last)); /* most have the ballot of the one before */
            Py_XSETREF(ballot, Py_BuildValue("L(LLL)", last[0], last[1], last[2], last[3]));
        }
        if (!is_plain)
            PyList_SetItem(found, index, Py_NewRef(Py_None));
        else if (is_plain < 0 || ballot == NULL || fill(self, PyList_GET_ITEM(found, index), numbers, ballot) < 0)
            Py_CLEAR(found);
    }
    Py_XDECREF(ballot);
    return found;
}

/* Put the ballot of a timeline's last entry, and its stamp, in the place of the promise if a meta row can hold them.
 * Return -1 on an error. */
static int note_last_entry(const Loops *self, PyObject *timeline, long long *numbers) {
    PyObject *ballot = get(self, timeline, BALLOT), *origin = get(self, timeline, ORIGIN);
    long long stamp, found[BALLOT_NUMBERS];
    if (ballot == NULL || origin == NULL || get_number(self, timeline, STAMP, &stamp) < 0)
        return -1;
    PyObject *life = PyTuple_Check(ballot) && PyTuple_GET_SIZE(ballot) == 2 ? PyTuple_GET_ITEM(ballot, 1) : Py_None;
    int is_ballot = PyTuple_Check(life) && PyTuple_GET_SIZE(life) == BALLOT_NUMBERS - 1;
    for (int at = 0, overflow; is_ballot && at < BALLOT_NUMBERS; at++) {
        PyObject *number = at ? PyTuple_GET_ITEM(life, at - 1) : PyTuple_GET_ITEM(ballot, 0);
        if ((is_ballot = PyLong_Check(number)) && (found[at] = PyLong_AsLongLongAndOverflow(number, &overflow)) < 0)
            return 0; /* or it is too large */
    }
    if (!is_ballot) {
        PyErr_SetString(PyExc_TypeError, "the ballot of a timeline must be a round and a life");
        return -1;
    }
    Py_INCREF(life);
    Py_INCREF(origin);
    int same = PyObject_RichCompareBool(life, origin, Py_EQ);
    Py_DECREF(life);
    Py_DECREF(origin);
    if (same > 0) {
        numbers[META_PROMISED_ENTRY] = -1 - stamp;
        memcpy(numbers + META_BALLOT, found, sizeof(found));
    }
    return same;
}

/* Return the row that records a timeline: see `TimelineMeta.encode`. `numbers`: of one with no ballot promised. */
static PyObject *meta_row_of(const Loops *self, PyObject *timeline, const long long *numbers) {
    PyObject *promised = get(self, timeline, PROMISED), *deleted_spans = get(self, timeline, DELETED_SPANS);
    if (promised == NULL || deleted_spans == NULL)
        return NULL;
    long long found[META_NUMBERS];
    memcpy(found, numbers, sizeof(found));
    for (size_t fact = 0; fact < sizeof(facts) / sizeof(facts[0]); fact++) {
        if (get_number(self, timeline, facts[fact].slot, &found[facts[fact].place]) < 0)
            return NULL;
    }
    if (promised != self->no_ballot || !PyTuple_CheckExact(deleted_spans) || PyTuple_GET_SIZE(deleted_spans) ||
        (found[META_CHOSEN] && found[META_LOG_LOW] > found[META_CHOSEN])) {
        PyObject *meta = PyObject_CallMethod(timeline, "meta", NULL);
        PyObject *row = meta == NULL ? NULL : PyObject_CallMethod(meta, "encode", NULL);
        Py_XDECREF(meta);
        return row;
    }
    if (found[META_LOG_LOW] <= found[META_CHOSEN] && note_last_entry(self, timeline, found) < 0)
        return NULL;
    unsigned char row[8 * META_NUMBERS + 1], *end = row;
    int count = found[META_CHECKED] || found[META_FORGOTTEN] || found[META_WRITTEN] ? META_NUMBERS : META_CHECKED;
    for (int number = 0; number < count; number++) {
        if (number == META_CHECKED)
            *end++ = MORE_TAG;
        for (int byte = 0; byte < 8; byte++)
            *end++ = (unsigned char)((unsigned long long)found[number] >> 8 * byte);
    }
    return PyBytes_FromStringAndSize((const char *)row, end - row);
}

/* meta_rows(timelines): see `loops.py`. */
PyObject *loops_meta_rows(Loops *self, PyObject *timelines) {
    long long numbers[META_NUMBERS] = {0}, *ballot = numbers + META_BALLOT;
    if (!PyList_Check(timelines)) {
        PyErr_SetString(PyExc_TypeError, "pass a list of timelines");
        return NULL;
    }
    if (!PyArg_ParseTuple(self->no_ballot, "L(LLL)", ballot, ballot + 1, ballot + 2, ballot + 3))
        return NULL;
    PyObject *names = PyList_New(0), *rows = PyList_New(0), *both = NULL;
    for (Py_ssize_t index = 0; names != NULL && rows != NULL && index < PyList_GET_SIZE(timelines); index++) {
        PyObject *timeline = timeline_at(self, timelines, index);
        PyObject *key = timeline == NULL ? NULL : get_bytes(self, timeline, KEY), *name = NULL;
        if (key != NULL && (name = PyBytes_FromStringAndSize(NULL, PyBytes_GET_SIZE(key) + 1)) != NULL) {
            *PyBytes_AS_STRING(name) = 'M';
            memcpy(PyBytes_AS_STRING(name) + 1, PyBytes_AS_STRING(key), (size_t)PyBytes_GET_SIZE(key));
        }
        int failed = append_and_release(names, name) < 0 ||
                     append_and_release(rows, meta_row_of(self, timeline, numbers)) < 0;
        Py_XDECREF(timeline);
        if (failed)
            goto done;
    }
    if (names != NULL && rows != NULL)
        both = PyTuple_Pack(2, names, rows);
done:
    Py_XDECREF(names);
    Py_XDECREF(rows);
    return both;
}
