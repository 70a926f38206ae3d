/* What the files of this module share. */
#ifndef TIMETIER_CACHE_NATIVE_H
#define TIMETIER_CACHE_NATIVE_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#define MAX_REPLICAS 3
#define BUCKET_BYTES 4 /* of a timeline key, before its name */
enum { DIGEST = 0, VERSION = 16, HORIZON_HASHES = 24, ORDER = HORIZON_HASHES + 8 * MAX_REPLICAS,
       LABEL_BYTES = ORDER + 8 };
enum { KEYS, LABEL, LOW, HIGH, PACKED, STARTS, USED, PAGE_VERSION, SLOTS };

#define AHEAD 8

typedef struct {
    PyObject_HEAD
    PyTypeObject *page_type;
    PyObject *no_page;
    Py_ssize_t least_key, longest_key;
    Py_ssize_t slots[SLOTS];
} Loops;

#ifdef __GNUC__
/* Without the `asm`, GCC takes a function that only fetches for one without any effect, and drops its calls. */
#define FETCH(address) do { __builtin_prefetch(address); __asm__ __volatile__(""); } while (0)
#else
#define FETCH(address) ((void)(address))
#endif

static inline int wrong(const char *what) {
    PyErr_SetString(PyExc_TypeError, what);
    return -1;
}

static inline int append(PyObject *list, Py_ssize_t number) {
    PyObject *object = PyLong_FromSsize_t(number);
    int failed = object == NULL || PyList_Append(list, object) < 0;
    Py_XDECREF(object);
    return failed ? -1 : 0;
}

/* ------------------------------------------------------------ pages */

static inline PyObject **slot_of(const Loops *self, PyObject *page, int slot) {
    return (PyObject **)((char *)page + self->slots[slot]);
}

/* Check an object to be a page whose slots have the right types; -1 with an exception if not. */
static inline int check_page(const Loops *self, PyObject *page) {
    if (Py_TYPE(page) != self->page_type)
        return wrong("not a CachedPage");
    PyObject *keys = *slot_of(self, page, KEYS), *packed = *slot_of(self, page, PACKED);
    PyObject *version = *slot_of(self, page, PAGE_VERSION), *low = *slot_of(self, page, LOW);
    PyObject *high = *slot_of(self, page, HIGH);
    if (keys == NULL || !PyList_Check(keys) || packed == NULL || !PyBytes_Check(packed) || version == NULL ||
        !PyLong_Check(version) || low == NULL || !PyBytes_Check(low) || high == NULL || !PyBytes_Check(high))
        return wrong("a page with columns of other types");
    return 0;
}

static inline void flag_used(const Loops *self, PyObject *page) {
    PyObject **used = slot_of(self, page, USED), *before = *used;
    if (before != Py_True) {
        *used = Py_NewRef(Py_True);
        Py_XDECREF(before); /* a bool: nothing else runs */
    }
}

/* Find the items [first, end) of a page in its packed column; -1 with an exception if the columns don't fit. */
static inline int part_of(const Loops *self, PyObject *page, Py_ssize_t first, Py_ssize_t end, const char **start,
                          Py_ssize_t *size) {
    PyObject *packed = *slot_of(self, page, PACKED), *starts = *slot_of(self, page, STARTS);
    Py_buffer column;
    if (starts == NULL || PyObject_GetBuffer(starts, &column, PyBUF_SIMPLE) < 0)
        return starts == NULL ? wrong("a page without a column `starts`") : -1;
    int64_t from = -1, to = -1;
    if (first >= 0 && first <= end && end < column.len / 8) {
        memcpy(&from, (char *)column.buf + 8 * first, 8);
        memcpy(&to, (char *)column.buf + 8 * end, 8);
    }
    PyBuffer_Release(&column);
    if (from < 0 || to < from || to > PyBytes_GET_SIZE(packed)) {
        PyErr_Format(PyExc_IndexError, "a page has no items %zd to %zd", first, end);
        return -1;
    }
    *start = PyBytes_AS_STRING(packed) + from;
    *size = (Py_ssize_t)(to - from);
    return 0;
}

/* Return the first eight bytes as a big-endian number; compilers make one load of it. */
static inline uint64_t head_of(const char *text) {
    const unsigned char *at = (const unsigned char *)text;
    return (uint64_t)at[0] << 56 | (uint64_t)at[1] << 48 | (uint64_t)at[2] << 40 | (uint64_t)at[3] << 32 |
           (uint64_t)at[4] << 24 | (uint64_t)at[5] << 16 | (uint64_t)at[6] << 8 | at[7];
}

/* Compare byte strings as Python does. */
static inline int compare(PyObject *one, const char *other, Py_ssize_t size) {
    Py_ssize_t own = PyBytes_GET_SIZE(one);
    if (own >= 8 && size >= 8) { /* most keys differ in their timestamps */
        uint64_t first = head_of(PyBytes_AS_STRING(one)), second = head_of(other);
        if (first != second)
            return first < second ? -1 : 1;
    }
    int order = memcmp(PyBytes_AS_STRING(one), other, (size_t)(own < size ? own : size));
    return order ? order : (own > size) - (own < size);
}

/* Return the first index of a list of keys at or after `key`, -1 with an exception if one is not bytes. */
static inline Py_ssize_t place_of(PyObject *keys, PyObject *key) {
    const char *wanted = PyBytes_AS_STRING(key);
    Py_ssize_t size = PyBytes_GET_SIZE(key), low = 0, high = PyList_GET_SIZE(keys);
    while (low < high) {
        Py_ssize_t middle = low + (high - low) / 2;
        PyObject *known = PyList_GET_ITEM(keys, middle);
        if (!PyBytes_Check(known))
            return wrong("the keys of a page must be bytes");
        if (compare(known, wanted, size) < 0)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

/* Fetch an element of a list, if it has so many, as a page. */
static inline void fetch_page(const Loops *self, PyObject *pages, Py_ssize_t index) {
    if (index < PyList_GET_SIZE(pages)) {
        uintptr_t page = (uintptr_t)PyList_GET_ITEM(pages, index);
        FETCH((void *)page);
        FETCH((void *)(page + 64));
        FETCH((void *)(page + (size_t)self->page_type->tp_basicsize - 1));
    }
}

/* Fetch the objects that a page refers to. */
static inline void fetch_columns(const Loops *self, PyObject *page) {
    for (int slot = 0; slot < SLOTS && Py_TYPE(page) == self->page_type; slot++) {
        uintptr_t object = (uintptr_t)*slot_of(self, page, slot);
        FETCH((void *)object);
        FETCH((void *)(object + (slot == LABEL ? sizeof(PyBytesObject) + ORDER - 1 : 48)));
    }
}

/* ------------------------------------------------------------ columns of responses */

typedef struct {
    const char *start;
    Py_ssize_t size, count;
} Part;

/* Write the header of a MessagePack array, and return its end. */
static inline char *put_head(char *at, Py_ssize_t count) {
    if (count < 16) {
        *at++ = (char)(0x90 | count);
        return at;
    }
    int bytes = count < 1 << 16 ? 2 : 4;
    *at++ = (char)(bytes == 2 ? 0xdc : 0xdd);
    for (int byte = bytes - 1; byte >= 0; byte--)
        *at++ = (char)(count >> 8 * byte);
    return at;
}

static inline Py_ssize_t head_size(Py_ssize_t count) { return count < 16 ? 1 : count < 1 << 16 ? 3 : 5; }

static inline int put_version(char *column, Py_ssize_t index, PyObject *number) {
    int64_t version = PyLong_AsLongLong(number);
    if (version == -1 && PyErr_Occurred())
        return -1;
    memcpy(column + 8 * index, &version, 8);
    return 0;
}

static inline char *copied(char *at, const Part *parts, Py_ssize_t index, Py_ssize_t count) {
    if (index + AHEAD < count) {
        const char *next = parts[index + AHEAD].start;
        FETCH(next);
        FETCH(next + 64);
        FETCH(next + 128);
        FETCH(next + 192);
    }
    memcpy(at, parts[index].start, (size_t)parts[index].size);
    return at + parts[index].size;
}

/* ------------------------------------------------------------ the methods */

/* Of `_native_finding.c`. */
PyObject *loops_find_items(Loops *self, PyObject *const *given, Py_ssize_t arguments);
PyObject *loops_find_newest(Loops *self, PyObject *const *given, Py_ssize_t arguments);

/* Of `_native_responses.c`. */
PyObject *loops_item_columns(Loops *self, PyObject *const *given, Py_ssize_t arguments);
PyObject *loops_newest_columns(Loops *self, PyObject *const *given, Py_ssize_t arguments);

/* Of `_native_feeds.c`. */
PyObject *loops_newest_of_all(Loops *self, PyObject *const *given, Py_ssize_t arguments);

/* Of `_native_packing.c`. */
PyObject *loops_plain_columns(Loops *self, PyObject *const *given, Py_ssize_t arguments);

/* Of `_native_proofs.c`. */
PyObject *loops_questions(Loops *self, PyObject *const *given, Py_ssize_t arguments);
PyObject *loops_unproven(Loops *self, PyObject *const *given, Py_ssize_t arguments);

#endif
