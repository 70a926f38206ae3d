/* Packs the rows of a response to a page: `page_columns.py` does the same in Python, and says why. */
#include "_native.h"

enum { PUT = 0, TIMESTAMP_BYTES = 8, KEY_END_BYTES = 2 };
#define MOST_HEAD_BYTES (1 + 3 * 9 + 2 * 5) /* of a packed item: the array, three numbers, two byte strings */

static char *put_big_endian(char *at, int tag, uint64_t number, int bytes) {
    *at++ = (char)tag;
    for (int byte = bytes - 1; byte >= 0; byte--)
        *at++ = (char)(number >> 8 * byte);
    return at;
}

/* Write a number in the shortest form of MessagePack, and return its end. */
static char *put_number(char *at, int64_t number) {
    if (number >= -32 && number < 128)
        return put_big_endian(at, (int)(number & 0xff), 0, 0);
    int size; /* 1, 2, 4 or 8 bytes, as a power of two */
    if (number > 0)
        size = number <= UINT8_MAX ? 0 : number <= UINT16_MAX ? 1 : number <= UINT32_MAX ? 2 : 3;
    else
        size = number >= INT8_MIN ? 0 : number >= INT16_MIN ? 1 : number >= INT32_MIN ? 2 : 3;
    return put_big_endian(at, (number > 0 ? 0xcc : 0xd0) + size, (uint64_t)number, 1 << size);
}

static char *put_length(char *at, Py_ssize_t length) {
    int size = length <= UINT8_MAX ? 0 : length <= UINT16_MAX ? 1 : 2;
    return put_big_endian(at, 0xc4 + size, (uint64_t)length, 1 << size);
}

/* Copy the id of an item key without its escapes, and return its length. With NULL for `to`, only count. */
static Py_ssize_t copy_id(char *to, PyObject *key) {
    const char *text = PyBytes_AS_STRING(key);
    Py_ssize_t end = PyBytes_GET_SIZE(key) - KEY_END_BYTES, length = 0;
    for (Py_ssize_t from = TIMESTAMP_BYTES; from < end; from++, length++) {
        if (to != NULL)
            to[length] = text[from];
        from += text[from] == 0 && from + 1 < end && text[from + 1] == '\xff';
    }
    return length;
}

/* Return 1 if rows are visible as they are, 0 if not, -1 with an exception. `room`: bytes that suffice to pack them. */
static int check_rows(PyObject *const *given, long long wiped, Py_ssize_t *room) {
    PyObject *above = NULL;
    for (Py_ssize_t index = 0; index < PyList_GET_SIZE(given[0]); index++) {
        PyObject *key = PyList_GET_ITEM(given[0], index), *value = PyList_GET_ITEM(given[2], index);
        PyObject *number = PyList_GET_ITEM(given[3], index), *written = PyList_GET_ITEM(given[4], index);
        if (!PyBytes_Check(key) || PyBytes_GET_SIZE(key) < TIMESTAMP_BYTES || !PyBytes_Check(value) ||
            PyBytes_GET_SIZE(value) > INT32_MAX || !PyLong_Check(number) || !PyLong_Check(written))
            return wrong("rows consist of an item key, a value as bytes, and two numbers");
        long long version = PyLong_AsLongLong(number);
        if ((version == -1 || PyLong_AsLongLong(written) == -1) && PyErr_Occurred())
            return -1;
        if (PyBytes_AS_STRING(given[1])[index] != PUT || version <= wiped ||
            (above != NULL && compare(above, PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key)) <= 0))
            return 0;
        above = key;
        *room += MOST_HEAD_BYTES + PyBytes_GET_SIZE(key) + PyBytes_GET_SIZE(value);
    }
    return above == NULL || compare(above, PyBytes_AS_STRING(given[6]), PyBytes_GET_SIZE(given[6])) >= 0;
}

PyObject *loops_plain_columns(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
    int is_valid = arguments == 7 && PyList_Check(given[0]) && PyBytes_Check(given[1]) && PyLong_Check(given[5]) &&
                   PyBytes_Check(given[6]);
    for (int column = 2; is_valid && column < 5; column++)
        is_valid = PyList_Check(given[column]);
    /* First, since a new list may start the garbage collector, and that any code. */
    PyObject *keys = is_valid ? PyList_New(0) : NULL, *packed = NULL, *starts = NULL;
    Py_ssize_t count = is_valid ? PyList_GET_SIZE(given[0]) : 0, room = 1;
    for (int column = 1; is_valid && column < 5; column++)
        is_valid = Py_SIZE(given[column]) == count;
    if (!is_valid)
        PyErr_SetString(PyExc_ValueError, "pass five columns of the same length, a version and a key");
    long long wiped = is_valid && keys != NULL ? PyLong_AsLongLong(given[5]) : -1;
    int is_plain = PyErr_Occurred() ? -1 : check_rows(given, wiped, &room);
    char *buffer = is_plain > 0 ? PyMem_Malloc((size_t)room) : NULL, *at = buffer;
    if (is_plain > 0 && buffer == NULL)
        PyErr_NoMemory();
    if (buffer == NULL || (starts = PyBytes_FromStringAndSize(NULL, 8 * (count + 1))) == NULL)
        goto done;
    for (Py_ssize_t place = 0;; place++) {
        int64_t start = at - buffer;
        memcpy(PyBytes_AS_STRING(starts) + 8 * place, &start, 8);
        if (place == count)
            break;
        Py_ssize_t index = count - 1 - place;
        PyObject *key = PyList_GET_ITEM(given[0], index), *value = PyList_GET_ITEM(given[2], index);
        if (PyList_Append(keys, key) < 0)
            goto done;
        at = put_number(put_head(at, 5), (int64_t)(head_of(PyBytes_AS_STRING(key)) ^ (uint64_t)1 << 63));
        at = put_length(at, PyBytes_GET_SIZE(value));
        memcpy(at, PyBytes_AS_STRING(value), (size_t)PyBytes_GET_SIZE(value));
        at = put_length(at + PyBytes_GET_SIZE(value), copy_id(NULL, key));
        at += copy_id(at, key);
        at = put_number(at, PyLong_AsLongLong(PyList_GET_ITEM(given[3], index)));
        at = put_number(at, PyLong_AsLongLong(PyList_GET_ITEM(given[4], index)));
    }
    packed = PyBytes_FromStringAndSize(buffer, at - buffer);
done:
    PyMem_Free(buffer);
    /* The slice has no spare room, which a cached page would keep. */
    PyObject *exact = packed == NULL ? NULL : PyList_GetSlice(keys, 0, count);
    Py_XDECREF(keys);
    if (exact == NULL) {
        Py_XDECREF(packed);
        Py_XDECREF(starts);
        return is_plain ? NULL : Py_NewRef(Py_None);
    }
    return Py_BuildValue("(NNN)", exact, packed, starts);
}
