/* Takes the rows of a page, and joins those of a digest: `loops.py` does the same in Python, and says why. */
#include "_native_timelines.h"

enum { KIND_AT = 8, ROW_HEAD = 9, VERSION_LENGTH = 8, ANSWER_ROW = 32, TOMBSTONE = 1, FRAME_HEAD = 4 };
enum { FAILED = -1, TAKEN, FULL, NOT_PLAIN };

typedef struct {
    Py_ssize_t key_at, limit, room, size;
    long long cleared, chosen;
    PyObject *keys, *values, *versions, *times, *last;
} Range;

/* Append an object to a list, taking over its reference; return -1 if there is none. */
static int append_new(PyObject *list, PyObject *object) {
    int result = object == NULL ? -1 : PyList_Append(list, object);
    Py_XDECREF(object);
    return result;
}

static int take_row(Range *range, PyObject *pair) {
    int is_pair = PyTuple_Check(pair) && PyTuple_GET_SIZE(pair) == 2;
    PyObject *name = is_pair ? PyTuple_GET_ITEM(pair, 0) : Py_None, *row = is_pair ? PyTuple_GET_ITEM(pair, 1) : Py_None;
    if (!PyBytes_Check(name) || !PyBytes_Check(row) || PyBytes_GET_SIZE(row) < ROW_HEAD || range->key_at < 0 ||
        PyBytes_GET_SIZE(name) - VERSION_LENGTH < range->key_at) {
        PyErr_SetString(PyExc_ValueError, "not the name and the row of an item");
        return FAILED;
    }
    const char *key = PyBytes_AS_STRING(name) + range->key_at, *head = PyBytes_AS_STRING(row);
    Py_ssize_t length = PyBytes_GET_SIZE(name) - VERSION_LENGTH - range->key_at, last = PyBytes_GET_SIZE(range->last);
    uint64_t number = 0;
    for (int byte = 0; byte < VERSION_LENGTH; byte++)
        number = number << 8 | (unsigned char)key[length + byte];
    if (number > INT64_MAX || (long long)number <= range->cleared || (long long)number > range->chosen ||
        head[KIND_AT] == TOMBSTONE || (length == last && !memcmp(key, PyBytes_AS_STRING(range->last), (size_t)length)))
        return NOT_PLAIN;
    if (!range->limit || (last && range->size >= range->room))
        return FULL;
    int64_t written;
    memcpy(&written, head, 8);
    PyObject *taken = PyBytes_FromStringAndSize(key, length);
    if (taken == NULL)
        return FAILED;
    Py_SETREF(range->last, taken);
    if (PyList_Append(range->keys, taken) < 0 ||
        append_new(range->values, PyBytes_FromStringAndSize(head + ROW_HEAD, PyBytes_GET_SIZE(row) - ROW_HEAD)) < 0 ||
        append_new(range->versions, PyLong_FromLongLong((long long)number)) < 0 ||
        append_new(range->times, PyLong_FromLongLong(written)) < 0)
        return FAILED;
    range->size += length + PyBytes_GET_SIZE(row) + ANSWER_ROW - ROW_HEAD;
    range->limit--;
    return TAKEN;
}

PyObject *loops_plain_rows(Loops *self, PyObject *arguments) {
    Range range = {0};
    PyObject *rows, *pair;
    if (!PyArg_ParseTuple(arguments, "OnLLnnO!O!O!O!", &rows, &range.key_at, &range.cleared, &range.chosen,
                          &range.limit, &range.room, &PyList_Type, &range.keys, &PyList_Type, &range.values,
                          &PyList_Type, &range.versions, &PyList_Type, &range.times) ||
        (rows = PyObject_GetIter(rows)) == NULL)
        return NULL;
    range.last = PyBytes_FromStringAndSize("", 0);
    int state = range.last == NULL ? FAILED : TAKEN;
    while (state == TAKEN && (pair = PyIter_Next(rows)) != NULL) {
        state = take_row(&range, pair);
        Py_DECREF(pair);
    }
    Py_DECREF(rows);
    PyObject *found = NULL;
    if (state == TAKEN && !PyErr_Occurred())
        found = Py_BuildValue("(yn)", "", range.size);
    else if (state == FULL || state == NOT_PLAIN)
        found = Py_BuildValue("(On)", state == FULL ? range.last : Py_None, range.size);
    Py_XDECREF(range.last);
    return found;
}

/* Return the size of the frames of a list's cells, each without its first `skipped` bytes; -1 after an error. */
static Py_ssize_t size_of_frames(PyObject *cells, Py_ssize_t skipped) {
    Py_ssize_t size = 0;
    for (Py_ssize_t at = 0; at < PyList_GET_SIZE(cells); at++) {
        PyObject *cell = PyList_GET_ITEM(cells, at);
        if (!PyBytes_Check(cell) || PyBytes_GET_SIZE(cell) < skipped || PyBytes_GET_SIZE(cell) > INT32_MAX) {
            PyErr_SetString(PyExc_ValueError, "not the name and the row of an item");
            return -1;
        }
        size += FRAME_HEAD + PyBytes_GET_SIZE(cell) - skipped;
    }
    return size;
}

/* Write the frame of a cell, and return where it ends. */
static char *write_frame(char *to, PyObject *cell, Py_ssize_t skipped) {
    uint32_t length = (uint32_t)(PyBytes_GET_SIZE(cell) - skipped);
    memcpy(to, &length, FRAME_HEAD);
    memcpy(to + FRAME_HEAD, PyBytes_AS_STRING(cell) + skipped, length);
    return to + FRAME_HEAD + length;
}

PyObject *loops_framed_rows(Loops *self, PyObject *arguments) {
    PyObject *names, *rows;
    Py_ssize_t key_at, of_names, of_rows;
    if (!PyArg_ParseTuple(arguments, "O!O!n", &PyList_Type, &names, &PyList_Type, &rows, &key_at))
        return NULL;
    if (key_at < 0 || PyList_GET_SIZE(names) != PyList_GET_SIZE(rows)) {
        PyErr_SetString(PyExc_ValueError, "not the name and the row of an item");
        return NULL;
    }
    if ((of_names = size_of_frames(names, key_at)) < 0 || (of_rows = size_of_frames(rows, 0)) < 0)
        return NULL;
    PyObject *framed = PyBytes_FromStringAndSize(NULL, of_names + of_rows);
    if (framed == NULL)
        return NULL;
    char *to = PyBytes_AS_STRING(framed);
    for (Py_ssize_t at = 0; at < PyList_GET_SIZE(rows); at++) {
        to = write_frame(to, PyList_GET_ITEM(names, at), key_at);
        to = write_frame(to, PyList_GET_ITEM(rows, at), 0);
    }
    return framed;
}
