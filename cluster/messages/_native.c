/* The innermost loops of a client, for machines with a C compiler.
 *
 * They make the columns of requests for items and the tokens of pages, and decode responses. Each handles the usual case
 * only and returns None for any other, also for one that is wrong: then Python code does the work, and raises the error.
 * Every size and type is checked here, and nothing is kept of the arguments (tests/cluster/messages/test_native.py).
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

#define KEY_BYTES 10 /* of an item without an id: the timestamp, and the end of an empty id */
#define TOKEN_LETTERS 14
#define ITEM_FIELDS 5
#define AHEAD 8

#ifdef __GNUC__
/* Without the `asm`, GCC takes a function that only fetches for one without any effect, and drops its calls. */
#define FETCH(address) do { __builtin_prefetch(address); __asm__ __volatile__(""); } while (0)
#else
#define FETCH(address) ((void)(address))
#endif

typedef struct {
    PyObject_HEAD
    PyTypeObject *item_type;
    PyObject *found_items, *pages;
} Answers;

/* ------------------------------------------------------------ decoding MessagePack */

/* The rest of a frame. `usual` is cleared by anything that these functions don't decode. */
typedef struct {
    const unsigned char *at, *end;
    int usual;
} Rest;

static int give_up(Rest *rest) {
    rest->usual = 0;
    return 0;
}

/* Take a big-endian number of so many bytes. */
static uint64_t take_number(Rest *rest, int bytes) {
    uint64_t number = 0;
    if (rest->end - rest->at < bytes)
        return (uint64_t)give_up(rest);
    for (int byte = 0; byte < bytes; byte++)
        number = number << 8 | *rest->at++;
    return number;
}

static PyObject *take_int(Rest *rest) {
    int kind = (int)take_number(rest, 1);
    if (kind < 0x80)
        return PyLong_FromLong(kind);
    if (kind >= 0xe0)
        return PyLong_FromLong(kind - 0x100);
    if (kind >= 0xcc && kind <= 0xcf)
        return PyLong_FromUnsignedLongLong(take_number(rest, 1 << (kind - 0xcc)));
    if (kind >= 0xd0 && kind <= 0xd3) {
        int unused = 64 - (8 << (kind - 0xd0));
        return PyLong_FromLongLong((int64_t)(take_number(rest, 1 << (kind - 0xd0)) << unused) >> unused);
    }
    give_up(rest);
    return NULL;
}

static PyObject *take_bytes(Rest *rest) {
    int kind = (int)take_number(rest, 1);
    if (kind < 0xc4 || kind > 0xc6) {
        give_up(rest);
        return NULL;
    }
    uint64_t size = take_number(rest, 1 << (kind - 0xc4));
    if (!rest->usual || size > (uint64_t)(rest->end - rest->at)) {
        give_up(rest);
        return NULL;
    }
    rest->at += size;
    return PyBytes_FromStringAndSize((const char *)rest->at - size, (Py_ssize_t)size);
}

/* Take the header of an array; -1 if it is none, or if the rest is too short for its elements. */
static Py_ssize_t take_head(Rest *rest) {
    int kind = (int)take_number(rest, 1);
    uint64_t count = kind == 0xdc || kind == 0xdd ? take_number(rest, kind == 0xdc ? 2 : 4) : (uint64_t)(kind & 15);
    int is_array = kind == 0xdc || kind == 0xdd || kind >> 4 == 9;
    if (!rest->usual || !is_array || count > (uint64_t)(rest->end - rest->at)) {
        give_up(rest);
        return -1;
    }
    return (Py_ssize_t)count;
}

/* Take an item. It holds only numbers and bytes, so the garbage collector need not look at it. */
static PyObject *take_item(const Answers *self, Rest *rest) {
    if (take_number(rest, 1) != (0x90 | ITEM_FIELDS)) {
        give_up(rest);
        return NULL;
    }
    PyObject *fields[ITEM_FIELDS] = {NULL};
    int taken = 0;
    for (; taken < ITEM_FIELDS; taken++) {
        fields[taken] = taken == 1 || taken == 2 ? take_bytes(rest) : take_int(rest);
        if (fields[taken] == NULL || !rest->usual)
            break;
    }
    PyObject *item = taken == ITEM_FIELDS ? self->item_type->tp_alloc(self->item_type, ITEM_FIELDS) : NULL;
    if (item == NULL) {
        for (int field = 0; field < ITEM_FIELDS; field++)
            Py_XDECREF(fields[field]);
        return NULL;
    }
    PyObject_GC_UnTrack(item);
#if PY_VERSION_HEX >= 0x030E0000
    ((PyTupleObject *)item)->ob_hash = -1;
#endif
    for (int field = 0; field < ITEM_FIELDS; field++)
        PyTuple_SET_ITEM(item, field, fields[field]);
    return item;
}

/* Take a list of items; with `gaps`, None in place of a missing one. */
static PyObject *take_items(const Answers *self, Rest *rest, int gaps) {
    Py_ssize_t count = take_head(rest);
    PyObject *items = count < 0 ? NULL : PyList_New(count);
    if (items == NULL)
        return NULL;
    PyObject_GC_UnTrack(items); /* until it is complete */
    for (Py_ssize_t index = 0; index < count; index++) {
        PyObject *item;
        if (gaps && rest->at < rest->end && *rest->at == 0xc0) {
            rest->at++;
            item = Py_NewRef(Py_None);
        } else {
            item = take_item(self, rest);
        }
        if (item == NULL) {
            PyObject_GC_Track(items);
            Py_DECREF(items);
            return NULL;
        }
        PyList_SET_ITEM(items, index, item);
    }
    PyObject_GC_Track(items);
    return items;
}

static PyObject *take_pages(const Answers *self, Rest *rest) {
    Py_ssize_t count = take_head(rest);
    PyObject *pages = count < 0 ? NULL : PyList_New(0);
    for (Py_ssize_t index = 0; pages != NULL && index < count; index++) {
        PyObject *items = take_items(self, rest, 0);
        if (items == NULL || PyList_Append(pages, items) < 0)
            Py_CLEAR(pages);
        Py_XDECREF(items);
    }
    return pages;
}

static int begins_with(Rest *rest, const char *head, Py_ssize_t size) {
    if (rest->end - rest->at < size || memcmp(rest->at, head, (size_t)size))
        return 0;
    rest->at += size;
    return 1;
}

/* Decode a `FoundItems` or `Pages` without damage reports, None for any other frame. */
static PyObject *answers_decode(Answers *self, PyObject *frame) {
    Py_buffer view;
    if (PyObject_GetBuffer(frame, &view, PyBUF_SIMPLE) < 0)
        return NULL;
    Rest rest = {view.buf, (const unsigned char *)view.buf + view.len, 1};
    PyObject *columns[4] = {NULL}, *message = NULL;
    int is_pages = begins_with(&rest, "\x96\xa5Pages", 7);
    if (is_pages || begins_with(&rest, "\x95\xaa" "FoundItems", 12)) {
        int count = 0, last = is_pages ? 3 : 2;
        while (count < last && (columns[count] = take_bytes(&rest)) != NULL)
            count++;
        if (count == last)
            columns[last] = is_pages ? take_pages(self, &rest) : take_items(self, &rest, 1);
        if (columns[last] != NULL && rest.usual && rest.end - rest.at == 1 && *rest.at == 0x90)
            message = PyObject_Vectorcall(is_pages ? self->pages : self->found_items, columns, (size_t)last + 1, NULL);
        for (int column = 0; column < 4; column++)
            Py_XDECREF(columns[column]);
    }
    PyBuffer_Release(&view);
    if (message == NULL && !PyErr_Occurred())
        Py_RETURN_NONE;
    return message;
}

static PyObject *answers_new(PyTypeObject *type, PyObject *arguments, PyObject *named) {
    static char *names[] = {"item_type", "found_items", "pages", NULL};
    PyObject *item_type, *found_items, *pages;
    if (!PyArg_ParseTupleAndKeywords(arguments, named, "O!OO", names, &PyType_Type, &item_type, &found_items, &pages))
        return NULL;
    PyTypeObject *item = (PyTypeObject *)item_type;
    if (!PyType_IsSubtype(item, &PyTuple_Type) || item->tp_basicsize != PyTuple_Type.tp_basicsize) {
        PyErr_Format(PyExc_TypeError, "%s is no named tuple", item->tp_name);
        return NULL;
    }
    Answers *self = (Answers *)type->tp_alloc(type, 0);
    if (self == NULL)
        return NULL;
    self->item_type = (PyTypeObject *)Py_NewRef(item_type);
    self->found_items = Py_NewRef(found_items);
    self->pages = Py_NewRef(pages);
    return (PyObject *)self;
}

static void answers_dealloc(Answers *self) {
    PyTypeObject *type = Py_TYPE(self);
    Py_XDECREF(self->item_type);
    Py_XDECREF(self->found_items);
    Py_XDECREF(self->pages);
    type->tp_free(self);
    Py_DECREF(type);
}

/* ------------------------------------------------------------ keys and tokens */

/* Write the item key of a timestamp and an empty id; return 0 if the object is no int of 64 bits. */
static int put_key(unsigned char *key, PyObject *timestamp) {
    int overflow = 1;
    int64_t number = PyLong_CheckExact(timestamp) ? PyLong_AsLongLongAndOverflow(timestamp, &overflow) : 0;
    uint64_t sorted = (uint64_t)number ^ (uint64_t)1 << 63;
    for (int byte = 0; byte < 8; byte++)
        key[byte] = (unsigned char)(sorted >> (56 - 8 * byte));
    key[8] = 0;
    key[9] = 1;
    return !overflow;
}

/* Fetch a far tuple of a list, and the fields of a nearer one: a caller's objects may lie anywhere in memory. */
static inline void fetch_later(PyObject *addresses, Py_ssize_t index) {
    if (index + 2 * AHEAD >= PyList_GET_SIZE(addresses))
        return;
    FETCH(PyList_GET_ITEM(addresses, index + 2 * AHEAD));
    PyObject *near = PyList_GET_ITEM(addresses, index + AHEAD);
    for (int field = 0; field < 3 && PyTuple_Check(near) && field < PyTuple_GET_SIZE(near); field++) {
        FETCH(PyTuple_GET_ITEM(near, field));
        FETCH((void *)((uintptr_t)PyTuple_GET_ITEM(near, field) + 32));
    }
}

/* Replace each owner of a list that nobody else has by its timeline; -1 with an exception.
 * In a loop of its own, the CPU waits for the memory of several look-ups at once. */
static int look_up(PyObject *owners, PyObject *timelines) {
    for (Py_ssize_t index = 0; index < PyList_GET_SIZE(owners); index++) {
        PyObject *owner = PyList_GET_ITEM(owners, index), *timeline = PyDict_GetItemWithError(timelines, owner);
        if (timeline != NULL)
            Py_INCREF(timeline);
        else if (PyErr_Occurred() || (timeline = PyObject_GetItem(timelines, owner)) == NULL)
            return -1;
        PyList_SET_ITEM(owners, index, timeline);
        Py_DECREF(owner);
    }
    return 0;
}

/* item_columns(addresses, timelines): columns of timelines and keys, for tuples of owner and timestamp, else None.
 * `timelines` is a dict that knows or makes the timeline of each owner. */
static PyObject *item_columns(PyObject *module, PyObject *const *given, Py_ssize_t arguments) {
    (void)module;
    if (arguments != 2 || !PyList_CheckExact(given[0]) || !PyDict_Check(given[1])) {
        PyErr_SetString(PyExc_TypeError, "pass a list of addresses, and a dict of timelines");
        return NULL;
    }
    Py_ssize_t count = PyList_GET_SIZE(given[0]);
    PyObject *timelines = PyList_New(0), *keys = PyList_New(0);
    int usual = 1, failed = timelines == NULL || keys == NULL;
    for (Py_ssize_t index = 0; !failed && usual && index < count && index < PyList_GET_SIZE(given[0]); index++) {
        fetch_later(given[0], index);
        PyObject *address = PyList_GET_ITEM(given[0], index);
        unsigned char key[KEY_BYTES];
        usual = PyTuple_CheckExact(address) && PyTuple_GET_SIZE(address) == 2 &&
                (PyUnicode_CheckExact(PyTuple_GET_ITEM(address, 0)) || PyBytes_CheckExact(PyTuple_GET_ITEM(address, 0))) &&
                put_key(key, PyTuple_GET_ITEM(address, 1));
        if (!usual)
            break;
        PyObject *owner = PyTuple_GET_ITEM(address, 0), *packed = PyBytes_FromStringAndSize((char *)key, KEY_BYTES);
        failed = packed == NULL || PyList_Append(timelines, owner) < 0 || PyList_Append(keys, packed) < 0;
        Py_XDECREF(packed);
    }
    failed = failed || (usual && look_up(timelines, given[1]) < 0);
    if (failed || !usual) {
        Py_XDECREF(timelines);
        Py_XDECREF(keys);
        return failed ? NULL : Py_NewRef(Py_None);
    }
    return Py_BuildValue("(NN)", timelines, keys);
}

/* Return whether an object is a tuple of owner, timestamp and value, or a `Put` without an id; write its key. */
static int is_plain_put(PyObject *item, PyObject *put_type, unsigned char *key) {
    int is_put = (PyObject *)Py_TYPE(item) == put_type && PyTuple_Check(item);
    if (!(is_put || PyTuple_CheckExact(item)) || PyTuple_GET_SIZE(item) != 3 + is_put)
        return 0;
    PyObject *const *fields = PySequence_Fast_ITEMS(item);
    return (PyUnicode_CheckExact(fields[0]) || PyBytes_CheckExact(fields[0])) && put_key(key, fields[1]) &&
           PyBytes_CheckExact(fields[2]) && (!is_put || (PyBytes_CheckExact(fields[3]) && !PyBytes_GET_SIZE(fields[3])));
}

/* put_columns(items, timelines, the class `Put`): see `client/columns.py`. */
static PyObject *put_columns(PyObject *module, PyObject *const *given, Py_ssize_t arguments) {
    (void)module;
    if (arguments != 3 || !PyList_CheckExact(given[0]) || !PyDict_Check(given[1])) {
        PyErr_SetString(PyExc_TypeError, "pass a list of items, a dict of timelines, and a class");
        return NULL;
    }
    PyObject *timelines = PyList_New(0), *keys = PyList_New(0), *values = PyList_New(0), *found = NULL;
    Py_ssize_t size = 0, largest = 0;
    long long oldest = LLONG_MAX, newest = LLONG_MIN;
    int usual = PyList_GET_SIZE(given[0]) > 0, failed = timelines == NULL || keys == NULL || values == NULL;
    for (Py_ssize_t index = 0; !failed && index < PyList_GET_SIZE(given[0]); index++) {
        fetch_later(given[0], index);
        PyObject *item = PyList_GET_ITEM(given[0], index);
        unsigned char key[KEY_BYTES];
        usual = Py_TYPE(item) == Py_TYPE(PyList_GET_ITEM(given[0], 0)) && is_plain_put(item, given[2], key);
        if (!usual)
            break;
        PyObject *value = PyTuple_GET_ITEM(item, 2), *packed = PyBytes_FromStringAndSize((char *)key, KEY_BYTES);
        long long timestamp = PyLong_AsLongLong(PyTuple_GET_ITEM(item, 1));
        oldest = Py_MIN(oldest, timestamp);
        newest = Py_MAX(newest, timestamp);
        size += PyBytes_GET_SIZE(value);
        largest = Py_MAX(largest, PyBytes_GET_SIZE(value));
        failed = packed == NULL || PyList_Append(timelines, PyTuple_GET_ITEM(item, 0)) < 0 ||
                 PyList_Append(keys, packed) < 0 || PyList_Append(values, value) < 0;
        Py_XDECREF(packed);
    }
    if (!failed && !usual)
        found = Py_NewRef(Py_None);
    else if (!failed && look_up(timelines, given[1]) == 0)
        found = Py_BuildValue("(OOOnn(LL))", timelines, keys, values, size, largest, oldest, newest);
    Py_XDECREF(timelines);
    Py_XDECREF(keys);
    Py_XDECREF(values);
    return found;
}

/* page_tokens(pages, more): the token of the last item of each page, None without `more`; None if one has an id. */
static PyObject *page_tokens(PyObject *module, PyObject *const *given, Py_ssize_t arguments) {
    static const char letters[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (void)module;
    if (arguments != 2 || !PyList_Check(given[0]) || !PyBytes_Check(given[1]) ||
        PyList_GET_SIZE(given[0]) != PyBytes_GET_SIZE(given[1]))
        Py_RETURN_NONE;
    Py_ssize_t count = PyList_GET_SIZE(given[0]);
    PyObject *tokens = PyList_New(count);
    for (Py_ssize_t index = 0; tokens != NULL && index < count; index++) {
        PyObject *page = PyList_GET_ITEM(given[0], index), *token = NULL;
        if (!PyBytes_AS_STRING(given[1])[index]) {
            PyList_SET_ITEM(tokens, index, Py_NewRef(Py_None));
            continue;
        }
        Py_ssize_t items = PyList_Check(page) ? PyList_GET_SIZE(page) : 0;
        PyObject *last = items ? PyList_GET_ITEM(page, items - 1) : Py_None;
        unsigned char key[KEY_BYTES + 2] = {0};
        if (!PyTuple_Check(last) || PyTuple_GET_SIZE(last) != ITEM_FIELDS || !PyBytes_Check(PyTuple_GET_ITEM(last, 2)) ||
            PyBytes_GET_SIZE(PyTuple_GET_ITEM(last, 2)) || !put_key(key, PyTuple_GET_ITEM(last, 0))) {
            Py_DECREF(tokens);
            Py_RETURN_NONE;
        }
        token = PyUnicode_New(TOKEN_LETTERS, 127);
        if (token == NULL) {
            Py_DECREF(tokens);
            return NULL;
        }
        Py_UCS1 *text = PyUnicode_1BYTE_DATA(token);
        for (int letter = 0; letter < TOKEN_LETTERS; letter++) {
            int bit = 6 * letter, byte = bit / 8;
            text[letter] = (Py_UCS1)letters[(key[byte] << 8 | key[byte + 1]) >> (10 - bit % 8) & 63];
        }
        PyList_SET_ITEM(tokens, index, token);
    }
    return tokens;
}

/* ------------------------------------------------------------ the module */

static PyMethodDef answers_methods[] = {
    {"decode", (PyCFunction)answers_decode, METH_O, "Decode a response to reads, None for any other frame."},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot answers_slots[] = {
    {Py_tp_doc, "Decodes responses to reads."},
    {Py_tp_new, answers_new},
    {Py_tp_dealloc, answers_dealloc},
    {Py_tp_methods, answers_methods},
    {0, NULL},
};

static PyType_Spec answers_spec = {
    .name = "timetier.cluster.messages._native.Answers",
    .basicsize = sizeof(Answers),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = answers_slots,
};

static int module_exec(PyObject *module) {
    PyObject *type = PyType_FromSpec(&answers_spec);
    int failed = type == NULL || PyModule_AddObjectRef(module, "Answers", type) < 0;
    Py_XDECREF(type);
    return failed ? -1 : 0;
}

#define HEAD_BYTES 64 /* see heads.py */
static const char MARKER[] = "\xc1\xf5\x9e\x3a\xb7\xd4\x08\x62" "tt:head1";

static int holds_head(PyObject *thing, int depth) {
    if (PyList_Check(thing)) {
        for (Py_ssize_t at = 0; depth > 0 && at < PyList_GET_SIZE(thing); at++) {
            if (holds_head(PyList_GET_ITEM(thing, at), depth - 1)) return 1;
        }
        return 0;
    }
    if (PyTuple_Check(thing) && PyTuple_GET_SIZE(thing) == ITEM_FIELDS) thing = PyTuple_GET_ITEM(thing, 1);
    return PyBytes_Check(thing) && PyBytes_GET_SIZE(thing) == HEAD_BYTES &&
           memcmp(PyBytes_AS_STRING(thing), MARKER, sizeof MARKER - 1) == 0;
}

static PyObject *has_head(PyObject *Py_UNUSED(module), PyObject *things) {
    return PyBool_FromLong(holds_head(things, 2));
}

#define FAST(function) (PyCFunction)(void (*)(void))(function)

static PyMethodDef module_methods[] = {
    {"item_columns", FAST(item_columns), METH_FASTCALL, "Return columns of timelines and keys, None for unusual addresses."},
    {"put_columns", FAST(put_columns), METH_FASTCALL, "Return the columns of items to write, None for unusual ones."},
    {"page_tokens", FAST(page_tokens), METH_FASTCALL, "Return the tokens of pages, None if an item has an id."},
    {"has_head", has_head, METH_O, "Return whether a list of values or items, or of such lists, has a head."},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef_Slot module_slots[] = {{Py_mod_exec, module_exec}, {0, NULL}};

static struct PyModuleDef module_definition = {
    PyModuleDef_HEAD_INIT, .m_name = "_native", .m_methods = module_methods, .m_slots = module_slots,
};

PyMODINIT_FUNC PyInit__native(void) { return PyModuleDef_Init(&module_definition); }
