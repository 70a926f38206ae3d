/* How loops in C read and change `Timeline` objects, and columns of them. */
#ifndef TIMETIER_PAXOS_NATIVE_TIMELINES_H
#define TIMETIER_PAXOS_NATIVE_TIMELINES_H

#include "_native.h"

/* What `loops.py` reads and changes of a `Timeline`. */
enum { ACCEPTED, BALLOT, CHECKED, CHOSEN, DIGEST, LAST_WRITE_BATCH, DELETED_SPANS, ACCEPTED_RECORD, FLOOR, FORGOTTEN,
       IDS, INCOMING, KEY, LOG_BYTES, LOG_LOW, LOG_SPLIT, NOTED, OPEN_BYTES, ORIGIN, PROMISED, PROPOSAL, SETTLES, STAMP,
       WAITING, WIPED, LAST_WRITE, SLOTS };
extern const char *const slot_names[SLOTS];

typedef struct {
    PyObject_HEAD
    PyTypeObject *type;
    PyObject *no_ballot;
    Py_ssize_t offsets[SLOTS];
} Loops;

/* Return an attribute, borrowed; NULL with an exception if it is not set. */
static inline PyObject *get(const Loops *self, PyObject *timeline, int slot) {
    PyObject *value = *(PyObject **)((char *)timeline + self->offsets[slot]);
    if (value == NULL)
        PyErr_Format(PyExc_AttributeError, "a timeline has no %s", slot_names[slot]);
    return value;
}

/* Return an attribute that must be bytes. */
static inline PyObject *get_bytes(const Loops *self, PyObject *timeline, int slot) {
    PyObject *value = get(self, timeline, slot);
    if (value == NULL || PyBytes_Check(value))
        return value;
    PyErr_Format(PyExc_TypeError, "the %s of a timeline must be bytes", slot_names[slot]);
    return NULL;
}

/* Read a number; return -1 with an exception if it is none. */
static inline int get_number(const Loops *self, PyObject *timeline, int slot, long long *number) {
    PyObject *value = get(self, timeline, slot);
    if (value == NULL)
        return -1;
    *number = PyLong_AsLongLong(value);
    return *number == -1 && PyErr_Occurred() ? -1 : 0;
}

/* Replace an attribute, taking over a reference; return -1 if there is no value. */
static inline int put(const Loops *self, PyObject *timeline, int slot, PyObject *value) {
    if (value == NULL)
        return -1;
    PyObject **place = (PyObject **)((char *)timeline + self->offsets[slot]), *old = *place;
    *place = value;
    Py_XDECREF(old);
    return 0;
}

/* Return an element of a list, with a reference of its own: what the loop releases may change the list. */
static inline PyObject *element(PyObject *list, Py_ssize_t index) {
    if (index < PyList_GET_SIZE(list))
        return Py_NewRef(PyList_GET_ITEM(list, index));
    PyErr_SetString(PyExc_ValueError, "the columns differ in length");
    return NULL;
}

/* Fetch a timeline far ahead of `index`, and what a nearer one refers to. */
static inline void fetch_later(const Loops *self, PyObject *list, Py_ssize_t index) {
    static const int own[] = {CHOSEN, DIGEST, ACCEPTED_RECORD, IDS, KEY, LOG_BYTES, OPEN_BYTES, PROPOSAL, SETTLES,
                              STAMP, WAITING};
    if (index + 2 * AHEAD < PyList_GET_SIZE(list)) {
        uintptr_t far = (uintptr_t)PyList_GET_ITEM(list, index + 2 * AHEAD);
        for (Py_ssize_t at = 0; at < self->type->tp_basicsize + 63; at += 64)
            FETCH((void *)(far + (size_t)at));
    }
    PyObject *near = index + AHEAD < PyList_GET_SIZE(list) ? PyList_GET_ITEM(list, index + AHEAD) : Py_None;
    for (size_t slot = 0; Py_IS_TYPE(near, self->type) && slot < sizeof(own) / sizeof(own[0]); slot++) {
        uintptr_t object = *(uintptr_t *)((char *)near + self->offsets[own[slot]]);
        FETCH((void *)object);
        FETCH((void *)(object + 32));
    }
}

static inline PyObject *timeline_at(const Loops *self, PyObject *list, Py_ssize_t index) {
    fetch_later(self, list, index);
    PyObject *timeline = element(list, index);
    if (timeline == NULL || Py_IS_TYPE(timeline, self->type))
        return timeline;
    PyErr_Format(PyExc_TypeError, "element %zd is no timeline", index);
    Py_DECREF(timeline);
    return NULL;
}

static inline PyObject *bytes_at(PyObject *list, Py_ssize_t index) {
    PyObject *found = element(list, index);
    if (found == NULL || PyBytes_Check(found))
        return found;
    PyErr_Format(PyExc_TypeError, "element %zd must be bytes", index);
    Py_DECREF(found);
    return NULL;
}

/* Read a number of a list; return -1 with an exception if there is none. This runs no Python code. */
static inline int number_at(PyObject *list, Py_ssize_t index, long long *number) {
    if (index >= PyList_GET_SIZE(list) || !PyLong_Check(PyList_GET_ITEM(list, index))) {
        PyErr_Format(PyExc_TypeError, "element %zd must be a number", index);
        return -1;
    }
    *number = PyLong_AsLongLong(PyList_GET_ITEM(list, index));
    return *number == -1 && PyErr_Occurred() ? -1 : 0;
}

static inline int append_and_release(PyObject *list, PyObject *item) {
    int failed = item == NULL || PyList_Append(list, item) < 0;
    Py_XDECREF(item);
    return failed ? -1 : 0;
}

/* Return whether something is in progress on a timeline, -1 on an error. */
static inline int is_busy(const Loops *self, PyObject *timeline) {
    PyObject *proposal = get(self, timeline, PROPOSAL), *incoming = get(self, timeline, INCOMING);
    PyObject *waiting = get(self, timeline, WAITING), *settles = get(self, timeline, SETTLES);
    if (proposal == NULL || incoming == NULL || waiting == NULL || settles == NULL)
        return -1;
    if (proposal != Py_None || incoming != Py_None)
        return 1;
    int busy = PyObject_IsTrue(waiting);
    return busy ? busy : PyObject_IsTrue(settles);
}

/* Return the stamp of a request id, which must be bytes: see `request_stamps.py`. */
static inline long long stamp_of(PyObject *request_id) {
    const unsigned char *id = (const unsigned char *)PyBytes_AS_STRING(request_id);
    Py_ssize_t size = PyBytes_GET_SIZE(request_id);
    long long stamp = 0;
    for (Py_ssize_t at = 2; at < 6 && at < size && id[0] == 0xF7 && id[1] == 0x01; at++)
        stamp = stamp << 8 | id[at];
    return stamp;
}

/* Of `_native_entries.c`. */
PyObject *loops_claim_all(Loops *self, PyObject *const *given, Py_ssize_t count);
PyObject *loops_admit_all(Loops *self, PyObject *const *given, Py_ssize_t count);

/* Of `_native_memory.c`. */
PyObject *loops_begin(Loops *self, PyObject *const *given, Py_ssize_t count);
PyObject *loops_from_meta_rows(Loops *self, PyObject *const *given, Py_ssize_t count);
PyObject *loops_find(Loops *self, PyObject *const *given, Py_ssize_t count);
PyObject *loops_chosen_of(Loops *self, PyObject *timelines);
PyObject *loops_meta_rows(Loops *self, PyObject *timelines);

/* Of `_native_rows.c`. */
PyObject *loops_plain_rows(Loops *self, PyObject *arguments);
PyObject *loops_framed_rows(Loops *self, PyObject *arguments);

#endif
