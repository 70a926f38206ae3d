/* Which entries of round 0 are of the common kind: `loops.py` does the same in Python, and says why.
 * The rules here have other copies: see docs/internals/safety-rules.md. */
#include "_native_timelines.h"

#define SHORTEST_ITEM 10
#define SHORT_ITEM 255
#define SYSTEM_BYTES 6
#define REQUEST_ID_BYTES 16

/* Arguments of both functions, and those that each has after them. */
enum { TIMELINES, COUNTS, KINDS, ITEMS, RIGHTS, AT_BALLOT, SHARED_ARGUMENTS };
enum { REQUEST_IDS = SHARED_ARGUMENTS, SEEN, CONDITIONS, WINDOW, CLAIM_ARGUMENTS };
enum { ENTRIES = SHARED_ARGUMENTS, ID_COUNTS, ADMIT_ARGUMENTS };

/* Return whether an entry of a timeline is common, -1 on an error. */
typedef int Check(const Loops *self, PyObject *const *given, Py_ssize_t index, PyObject *timeline, long long chosen);

/* Return whether item `low` of a message may be the only one of a common entry, -1 on an error. */
static int is_plain(const Loops *self, PyObject *const *given, Py_ssize_t low, PyObject *timeline) {
    PyObject *key = get_bytes(self, timeline, KEY);
    if (key == NULL)
        return -1;
    if (low >= PyBytes_GET_SIZE(given[KINDS]) || low >= PyList_GET_SIZE(given[ITEMS]) ||
        !PyBytes_Check(PyList_GET_ITEM(given[ITEMS], low))) {
        PyErr_Format(PyExc_TypeError, "item %zd has no kind, or no key", low);
        return -1;
    }
    PyObject *item = PyList_GET_ITEM(given[ITEMS], low);
    Py_ssize_t size = PyBytes_GET_SIZE(item);
    return (unsigned char)PyBytes_AS_STRING(given[KINDS])[low] <= 1 && size >= SHORTEST_ITEM && size <= SHORT_ITEM &&
           !memcmp(PyBytes_AS_STRING(item) + size - 2, "\x00\x01", 2) && PyBytes_GET_SIZE(key) != SYSTEM_BYTES;
}

/* Return whether round 0 of the next entry belongs to the life of a ballot, and is still free here; -1 on an error. */
static int is_free(const Loops *self, PyObject *const *given, Py_ssize_t index, PyObject *timeline) {
    PyObject *promised = get(self, timeline, PROMISED), *accepted = get(self, timeline, ACCEPTED);
    if (promised == NULL || accepted == NULL)
        return -1;
    if (promised != self->no_ballot || accepted != self->no_ballot)
        return 0;
    if (index < PyList_GET_SIZE(given[RIGHTS]) && PyBool_Check(PyList_GET_ITEM(given[RIGHTS], index)))
        return PyList_GET_ITEM(given[RIGHTS], index) == Py_True;
    PyErr_SetString(PyExc_TypeError, "a right must be a bool");
    return -1;
}

/* Mark the timelines of common entries as accepted. Return the indices of these entries, and of the others. */
static PyObject *open_all(const Loops *self, PyObject *const *given, Check *check) {
    PyObject *usual = PyList_New(0), *others = PyList_New(0), *both = NULL;
    Py_ssize_t low = 0;
    for (Py_ssize_t index = 0; usual != NULL && others != NULL && index < PyList_GET_SIZE(given[TIMELINES]); index++) {
        long long items, chosen;
        if (number_at(given[COUNTS], index, &items) < 0)
            goto done;
        if (items < 0 || items > PY_SSIZE_T_MAX - low) {
            PyErr_Format(PyExc_ValueError, "%lld is no number of items", items);
            goto done;
        }
        int common = items == 1 && PyList_GET_ITEM(given[TIMELINES], index) != Py_None;
        if (common) {
            PyObject *timeline = timeline_at(self, given[TIMELINES], index);
            common = timeline == NULL || get_number(self, timeline, CHOSEN, &chosen) < 0 ? -1 : 1;
            if (common > 0)
                common = is_plain(self, given, low, timeline);
            if (common > 0)
                common = is_free(self, given, index, timeline);
            if (common > 0)
                common = check(self, given, index, timeline, chosen);
            if (common > 0)
                put(self, timeline, ACCEPTED, Py_NewRef(given[AT_BALLOT]));
            Py_XDECREF(timeline);
        }
        if (common < 0 || append_and_release(common ? usual : others, PyLong_FromSsize_t(index)) < 0)
            goto done;
        low += (Py_ssize_t)items;
    }
    if (usual != NULL && others != NULL)
        both = PyTuple_Pack(2, usual, others);
done:
    Py_XDECREF(usual);
    Py_XDECREF(others);
    return both;
}

/* Check the types of arguments, and that lists have an element for each timeline. Return -1 with an exception if not. */
static int are_columns(PyObject *const *given, Py_ssize_t count, Py_ssize_t expected, int last_column) {
    int sound = count == expected && PyList_Check(given[TIMELINES]) && PyList_Check(given[ITEMS]) &&
                PyBytes_Check(given[KINDS]) && PyTuple_Check(given[AT_BALLOT]) &&
                PyTuple_GET_SIZE(given[AT_BALLOT]) == 2 &&
                PyBytes_GET_SIZE(given[KINDS]) == PyList_GET_SIZE(given[ITEMS]);
    for (int column = TIMELINES; sound && column <= last_column; column++) {
        if (column != KINDS && column != ITEMS && column != AT_BALLOT)
            sound = PyList_Check(given[column]) && PyList_GET_SIZE(given[column]) == PyList_GET_SIZE(given[TIMELINES]);
    }
    if (!sound)
        PyErr_SetString(PyExc_TypeError, "pass columns of the same length, and a ballot");
    return sound ? 0 : -1;
}

static int is_ready(const Loops *self, PyObject *const *given, Py_ssize_t index, PyObject *timeline, long long chosen) {
    long long seen, condition, stamp, window = PyLong_AsLongLong(given[WINDOW]);
    PyObject *ids = get(self, timeline, IDS);
    if ((window == -1 && PyErr_Occurred()) || ids == NULL || number_at(given[SEEN], index, &seen) < 0 ||
        number_at(given[CONDITIONS], index, &condition) < 0 || get_number(self, timeline, STAMP, &stamp) < 0)
        return -1;
    if (seen > chosen || seen < chosen - window || (condition >= 0 && condition != chosen))
        return 0;
    PyObject *request_id = bytes_at(given[REQUEST_IDS], index);
    int known = request_id == NULL ? -1 : PyBytes_GET_SIZE(request_id) != REQUEST_ID_BYTES;
    if (!known && ids == Py_None) {
        known = chosen && stamp_of(request_id) <= stamp; /* it may be in the log */
    } else if (!known) {
        if (!PyDict_CheckExact(ids)) {
            PyErr_SetString(PyExc_TypeError, "the ids of a timeline must be a dict");
            Py_DECREF(request_id);
            return -1;
        }
        Py_INCREF(ids);
        known = PyDict_Contains(ids, request_id);
        Py_DECREF(ids);
    }
    Py_XDECREF(request_id);
    int busy = known ? known : is_busy(self, timeline);
    return busy < 0 ? -1 : !busy;
}

/* claim_all(timelines, counts, kinds, keys, rights, ballot, request ids, seen, conditions, window): see `loops.py`. */
PyObject *loops_claim_all(Loops *self, PyObject *const *given, Py_ssize_t count) {
    return are_columns(given, count, CLAIM_ARGUMENTS, CONDITIONS) < 0 ? NULL : open_all(self, given, is_ready);
}

static int is_next(const Loops *self, PyObject *const *given, Py_ssize_t index, PyObject *timeline, long long chosen) {
    long long entry, ids;
    if (number_at(given[ENTRIES], index, &entry) < 0 || number_at(given[ID_COUNTS], index, &ids) < 0)
        return -1;
    return ids == 1 && entry - 1 == chosen;
}

/* admit_all(timelines, counts, kinds, keys, rights, ballot, entries, id counts): see `loops.py`. */
PyObject *loops_admit_all(Loops *self, PyObject *const *given, Py_ssize_t count) {
    return are_columns(given, count, ADMIT_ARGUMENTS, ID_COUNTS) < 0 ? NULL : open_all(self, given, is_next);
}
