/* Asks whether pages are current: `labels.py` does the same in Python, and says why. */
#include "_native.h"

/* Return the label of a page, and by bits its voters; NULL with an exception if it has none. */
static const char *label_of(const Loops *self, PyObject *page, PyObject *voters, int *asked) {
    PyObject *label = Py_TYPE(page) == self->page_type ? *slot_of(self, page, LABEL) : NULL;
    int64_t order = -1;
    if (label != NULL && PyBytes_Check(label) && PyBytes_GET_SIZE(label) == LABEL_BYTES)
        memcpy(&order, PyBytes_AS_STRING(label) + ORDER, 8);
    if (order < 0 || order >= PyBytes_GET_SIZE(voters)) {
        PyErr_SetString(PyExc_ValueError, "not a page with a label");
        return NULL;
    }
    *asked = (unsigned char)PyBytes_AS_STRING(voters)[order];
    return PyBytes_AS_STRING(label);
}

static inline void fetch_label(const Loops *self, PyObject *pages, Py_ssize_t index) {
    fetch_page(self, pages, index + 2 * AHEAD);
    PyObject *page = index + AHEAD < PyList_GET_SIZE(pages) ? PyList_GET_ITEM(pages, index + AHEAD) : Py_None;
    if (Py_TYPE(page) == self->page_type) {
        uintptr_t label = (uintptr_t)*slot_of(self, page, LABEL);
        FETCH((void *)label);
        FETCH((void *)(label + sizeof(PyBytesObject) + ORDER - 1));
    }
}

PyObject *loops_questions(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
    long replicas = arguments == 3 && PyLong_Check(given[2]) ? PyLong_AsLong(given[2]) : -1;
    if (replicas < 1 || replicas > MAX_REPLICAS || !PyList_Check(given[0]) || !PyBytes_Check(given[1])) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_ValueError, "pass a list of pages, voters as bytes, and the number of replicas");
        return NULL;
    }
    Py_ssize_t count = PyList_GET_SIZE(given[0]), sizes[MAX_REPLICAS] = {0};
    PyObject *digests[MAX_REPLICAS] = {NULL}, *versions[MAX_REPLICAS] = {NULL}, *found = NULL;
    int asked = 0;
    for (Py_ssize_t index = 0; index < count; index++) {
        fetch_label(self, given[0], index);
        if (label_of(self, PyList_GET_ITEM(given[0], index), given[1], &asked) == NULL)
            return NULL;
        for (int replica = 0; replica < replicas; replica++)
            sizes[replica] += asked >> replica & 1;
    }
    for (int replica = 0; replica < replicas; replica++) {
        digests[replica] = PyBytes_FromStringAndSize(NULL, 16 * sizes[replica]);
        versions[replica] = PyBytes_FromStringAndSize(NULL, 8 * sizes[replica]);
        if (digests[replica] == NULL || versions[replica] == NULL)
            goto failed;
        sizes[replica] = 0;
    }
    for (Py_ssize_t index = 0; index < count; index++) {
        const char *label = label_of(self, PyList_GET_ITEM(given[0], index), given[1], &asked);
        for (int replica = 0; replica < replicas; replica++) {
            if (asked >> replica & 1) {
                Py_ssize_t at = sizes[replica]++;
                memcpy(PyBytes_AS_STRING(digests[replica]) + 16 * at, label + DIGEST, 16);
                memcpy(PyBytes_AS_STRING(versions[replica]) + 8 * at, label + VERSION, 8);
            }
        }
    }
    found = PyList_New(replicas);
    for (int replica = 0; found != NULL && replica < replicas; replica++) {
        PyObject *pair = PyTuple_Pack(2, digests[replica], versions[replica]);
        if (pair == NULL)
            Py_CLEAR(found);
        else
            PyList_SET_ITEM(found, replica, pair);
    }
failed:
    for (int replica = 0; replica < replicas; replica++) {
        Py_XDECREF(digests[replica]);
        Py_XDECREF(versions[replica]);
    }
    return found;
}

/* Read a replica's vote: its horizon hash, and a flag for each page of its question.
 * Return -1 with an exception if it is malformed. */
static int read_vote(PyObject *vote, Py_ssize_t count, int64_t *horizon_hash, char **refused) {
    if (!PyTuple_Check(vote) || PyTuple_GET_SIZE(vote) != 2 || !PyLong_Check(PyTuple_GET_ITEM(vote, 0)) ||
        !PyList_Check(PyTuple_GET_ITEM(vote, 1)))
        return wrong("a vote is None, or a horizon hash and a list of indices");
    *horizon_hash = PyLong_AsLongLong(PyTuple_GET_ITEM(vote, 0));
    if (*horizon_hash == -1 && PyErr_Occurred())
        return -1;
    PyObject *others = PyTuple_GET_ITEM(vote, 1);
    if (!PyList_GET_SIZE(others))
        return 0;
    *refused = PyMem_Calloc((size_t)count + 1, 1);
    if (*refused == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    for (Py_ssize_t at = 0; at < PyList_GET_SIZE(others); at++) {
        PyObject *number = PyList_GET_ITEM(others, at);
        Py_ssize_t place = PyLong_Check(number) ? PyLong_AsSsize_t(number) : -1;
        if (place < 0 || place >= count) {
            if (!PyErr_Occurred())
                PyErr_SetString(PyExc_IndexError, "a vote on a page that is not in the question");
            return -1;
        }
        (*refused)[place] = 1;
    }
    return 0;
}

PyObject *loops_unproven(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
    Py_ssize_t replicas = arguments == 3 && PyList_Check(given[2]) ? PyList_GET_SIZE(given[2]) : 0;
    if (replicas < 1 || replicas > MAX_REPLICAS || !PyList_Check(given[0]) || !PyBytes_Check(given[1])) {
        PyErr_SetString(PyExc_ValueError, "pass a list of pages, voters as bytes, and a list of votes");
        return NULL;
    }
    Py_ssize_t count = PyList_GET_SIZE(given[0]), places[MAX_REPLICAS] = {0};
    int64_t horizon_hashes[MAX_REPLICAS] = {0};
    char *refused[MAX_REPLICAS] = {NULL};
    int absent = 0, asked;
    PyObject *found = PyList_New(0);
    if (found == NULL)
        return NULL;
    for (int replica = 0; replica < replicas; replica++) {
        PyObject *vote = PyList_GET_ITEM(given[2], replica);
        if (vote == Py_None)
            absent |= 1 << replica;
        else if (read_vote(vote, count, &horizon_hashes[replica], &refused[replica]) < 0)
            goto failed;
    }
    for (Py_ssize_t index = 0; index < count; index++) {
        fetch_label(self, given[0], index);
        const char *label = label_of(self, PyList_GET_ITEM(given[0], index), given[1], &asked);
        if (label == NULL)
            goto failed;
        int proven = !(asked & absent);
        for (int replica = 0; replica < replicas; replica++) {
            if (asked >> replica & 1) {
                Py_ssize_t place = places[replica]++;
                proven &= !memcmp(label + HORIZON_HASHES + 8 * replica, &horizon_hashes[replica], 8);
                proven &= refused[replica] == NULL || !refused[replica][place];
            }
        }
        if (!proven && append(found, index) < 0)
            goto failed;
    }
    goto done;
failed:
    Py_CLEAR(found);
done:
    for (int replica = 0; replica < replicas; replica++)
        PyMem_Free(refused[replica]);
    return found;
}
