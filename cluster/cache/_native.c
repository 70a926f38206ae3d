/* The innermost loops of a cache node, for machines with a C compiler.
 *
 * `page_columns.py` and `labels.py` do the same in Python: they say why, and are used where this module could not be
 * built. Both must give the same results (tests/cluster/cache/test_native.py). Every size and type that comes from Python
 * is checked here, and nothing is kept of the arguments. Pages are read directly, at the offsets of their slots.
 *
 * Pages and their items are spread over much memory. So the loops look ahead: while one item is processed, the CPU
 * already fetches the next ones.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <structmember.h>

#define MAX_REPLICAS 3
#define BUCKET_BYTES 4 /* of a timeline key, before its name */
enum { DIGEST = 0, VERSION = 16, MARKS = 24, ORDER = MARKS + 8 * MAX_REPLICAS, LABEL_BYTES = ORDER + 8 };
enum { KEYS, LABEL, LOW, HIGH, PACKED, STARTS, USED, PAGE_VERSION, SLOTS };
static const char *const slot_names[SLOTS] = {"keys", "label", "low", "high", "packed", "starts", "used", "version"};

#define AHEAD 8
#define SEARCHES 32 /* that advance together */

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

static int wrong(const char *what) {
    PyErr_SetString(PyExc_TypeError, what);
    return -1;
}

/* ------------------------------------------------------------ pages */

static inline PyObject **slot_of(const Loops *self, PyObject *page, int slot) {
    return (PyObject **)((char *)page + self->slots[slot]);
}

/* Check an object to be a page whose slots have the right types; -1 with an exception if not. */
static int check_page(const Loops *self, PyObject *page) {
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

static void flag_used(const Loops *self, PyObject *page) {
    PyObject **used = slot_of(self, page, USED), *before = *used;
    if (before != Py_True) {
        *used = Py_NewRef(Py_True);
        Py_XDECREF(before); /* a bool: nothing else runs */
    }
}

/* Find the items [first, end) of a page in its packed column; -1 with an exception if the columns don't fit. */
static int part_of(const Loops *self, PyObject *page, Py_ssize_t first, Py_ssize_t end, const char **start,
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
static Py_ssize_t place_of(PyObject *keys, PyObject *key) {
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

/* ------------------------------------------------------------ finding pages and items */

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

/* Fetch where the items [first, end) of a page begin and end; `part_of` finds out what is wrong with the column. */
static void fetch_starts(const Loops *self, PyObject *page, Py_ssize_t first, Py_ssize_t end) {
    PyObject *starts = Py_TYPE(page) == self->page_type ? *slot_of(self, page, STARTS) : NULL;
    Py_buffer column;
    if (starts == NULL || PyObject_GetBuffer(starts, &column, PyBUF_SIMPLE) < 0) {
        PyErr_Clear();
        return;
    }
    FETCH((void *)((uintptr_t)column.buf + 8 * (size_t)first));
    FETCH((void *)((uintptr_t)column.buf + 8 * (size_t)end));
    PyBuffer_Release(&column);
}

/* Return a new list with the page of each timeline, `NO_PAGE` without one, flagged as used; its memory is fetched. */
static PyObject *pages_of(const Loops *self, PyObject *cached, PyObject *timelines) {
    if (!PyDict_Check(cached) || !PyList_Check(timelines)) {
        wrong("pass a dict of pages, and lists");
        return NULL;
    }
    Py_ssize_t count = PyList_GET_SIZE(timelines);
    PyObject *pages = PyList_New(count);
    if (pages == NULL)
        return NULL;
    /* Bytes keep their hash. Without it a look-up is so short that the CPU waits for the memory of several at once. */
    for (Py_ssize_t index = 0; index < count && PyBytes_CheckExact(PyList_GET_ITEM(timelines, index)); index++)
        PyObject_Hash(PyList_GET_ITEM(timelines, index));
    for (Py_ssize_t index = 0; index < count; index++) {
        PyObject *timeline = PyList_GET_ITEM(timelines, index);
        PyObject *page = PyBytes_CheckExact(timeline) ? PyDict_GetItemWithError(cached, timeline) : NULL;
        if (page == NULL && (PyErr_Occurred() || !PyBytes_CheckExact(timeline))) {
            if (!PyErr_Occurred())
                wrong("timelines must be bytes");
            Py_DECREF(pages);
            return NULL;
        }
        if (page == NULL)
            page = self->no_page;
        FETCH((char *)page + 64);
        FETCH((char *)page + self->page_type->tp_basicsize - 1);
        PyList_SET_ITEM(pages, index, Py_NewRef(page));
    }
    for (Py_ssize_t index = 0, ahead = 0; index < count; index++) {
        for (; ahead < count && ahead <= index + AHEAD; ahead++)
            fetch_columns(self, PyList_GET_ITEM(pages, ahead));
        PyObject *page = PyList_GET_ITEM(pages, index);
        if (check_page(self, page) < 0) {
            Py_DECREF(pages);
            return NULL;
        }
        if (page != self->no_page)
            flag_used(self, page);
    }
    return pages;
}

static int append(PyObject *list, Py_ssize_t number) {
    PyObject *object = PyLong_FromSsize_t(number);
    int failed = object == NULL || PyList_Append(list, object) < 0;
    Py_XDECREF(object);
    return failed ? -1 : 0;
}

/* Do `place_of` for up to `SEARCHES` keys, each in its checked page; -1 with an exception.
 *
 * Each step of a search waits for memory, so all take one step before any takes the next. */
static int places_of(const Loops *self, PyObject *const *pages, PyObject *const *keys, int count, Py_ssize_t *low) {
    PyObject **known[SEARCHES];
    Py_ssize_t high[SEARCHES];
    for (int at = 0; at < count; at++) {
        PyListObject *list = (PyListObject *)*slot_of(self, pages[at], KEYS);
        if (!PyBytes_Check(keys[at]))
            return wrong("keys must be bytes");
        known[at] = list->ob_item;
        low[at] = 0;
        high[at] = Py_SIZE(list);
    }
    for (int open = count; open;) {
        open = 0;
        for (int at = 0; at < count; at++) {
            if (low[at] < high[at]) {
                uintptr_t middle = (uintptr_t)known[at][(low[at] + high[at]) / 2];
                FETCH((void *)middle);
                FETCH((void *)(middle + sizeof(PyBytesObject)));
            }
        }
        for (int at = 0; at < count; at++) {
            if (low[at] == high[at])
                continue;
            Py_ssize_t middle = (low[at] + high[at]) / 2;
            if (!PyBytes_Check(known[at][middle]))
                return wrong("the keys of a page must be bytes");
            int order = compare(known[at][middle], PyBytes_AS_STRING(keys[at]), PyBytes_GET_SIZE(keys[at]));
            low[at] = order > 0 ? low[at] : middle + (order < 0); /* a page has each key once */
            high[at] = order < 0 ? high[at] : middle;
            open += low[at] < high[at];
        }
    }
    return 0;
}

static PyObject *find_items(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
    if (arguments != 3 || !PyList_Check(given[2]) || !PyList_Check(given[1]) ||
        PyList_GET_SIZE(given[1]) != PyList_GET_SIZE(given[2])) {
        PyErr_SetString(PyExc_ValueError, "pass pages, and lists of timelines and keys of the same length");
        return NULL;
    }
    PyObject *keys = given[2], *pages = pages_of(self, given[0], given[1]);
    Py_ssize_t count = PyList_GET_SIZE(keys), searched[SEARCHES];
    PyObject *places = pages == NULL ? NULL : PyList_New(count), *rest = places == NULL ? NULL : PyList_New(0);
    if (rest == NULL || PyList_GET_SIZE(pages) != count)
        goto failed;
    for (Py_ssize_t index = 0; index < count; index++) {
        int left = count - index < SEARCHES ? (int)(count - index) : SEARCHES;
        if (index % SEARCHES == 0 && places_of(self, PySequence_Fast_ITEMS(pages) + index,
                                               PySequence_Fast_ITEMS(keys) + index, left, searched) < 0)
            goto failed;
        PyObject *page = PyList_GET_ITEM(pages, index), *key = PyList_GET_ITEM(keys, index);
        Py_ssize_t found = -1;
        if (page != self->no_page) {
            PyObject *known = *slot_of(self, page, KEYS);
            Py_ssize_t place = searched[index % SEARCHES], size = PyBytes_GET_SIZE(key);
            const char *wanted = PyBytes_AS_STRING(key);
            if (place < PyList_GET_SIZE(known) && PyBytes_Check(PyList_GET_ITEM(known, place)) &&
                !compare(PyList_GET_ITEM(known, place), wanted, size)) {
                found = place;
            } else {
                PyObject *low = *slot_of(self, page, LOW), *high = *slot_of(self, page, HIGH);
                int covered = compare(low, wanted, size) <= 0 &&
                              (!PyBytes_GET_SIZE(high) || compare(high, wanted, size) > 0) &&
                              size >= self->least_key && size <= self->longest_key;
                if (!covered)
                    page = self->no_page;
            }
        }
        PyObject *number = PyLong_FromSsize_t(found);
        if (number == NULL || (page == self->no_page && append(rest, index) < 0)) {
            Py_XDECREF(number);
            goto failed;
        }
        PyList_SET_ITEM(places, index, number);
        if (page != PyList_GET_ITEM(pages, index)) {
            PyObject *before = PyList_GET_ITEM(pages, index);
            PyList_SET_ITEM(pages, index, Py_NewRef(page));
            Py_DECREF(before); /* the cache has it, too */
        }
    }
    return Py_BuildValue("(NNN)", pages, places, rest);
failed:
    Py_XDECREF(pages);
    Py_XDECREF(places);
    Py_XDECREF(rest);
    return NULL;
}

static PyObject *find_newest(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
    Py_ssize_t count = arguments == 4 && PyList_Check(given[1]) ? PyList_GET_SIZE(given[1]) : -1;
    if (count < 0 || !PyList_Check(given[2]) || !PyList_Check(given[3]) || PyList_GET_SIZE(given[2]) != count ||
        PyList_GET_SIZE(given[3]) != count) {
        PyErr_SetString(PyExc_ValueError, "pass pages, and lists of timelines, bounds and limits of the same length");
        return NULL;
    }
    PyObject *pages = pages_of(self, given[0], given[1]), *others = pages == NULL ? NULL : PyList_New(0);
    if (others == NULL || PyList_GET_SIZE(pages) != count)
        goto failed;
    for (Py_ssize_t index = 0; index < count; index++) {
        PyObject *page = PyList_GET_ITEM(pages, index), *bound = PyList_GET_ITEM(given[2], index);
        PyObject *number = PyList_GET_ITEM(given[3], index);
        if (!PyBytes_Check(bound) || !PyLong_Check(number)) {
            wrong("bounds must be bytes, and limits integers");
            goto failed;
        }
        Py_ssize_t limit = PyLong_AsSsize_t(number);
        if (limit == -1 && PyErr_Occurred())
            goto failed;
        int usual = page != self->no_page && !PyBytes_GET_SIZE(bound) && limit > 0 &&
                    limit <= PyList_GET_SIZE(*slot_of(self, page, KEYS));
        if (!usual && append(others, index) < 0)
            goto failed;
    }
    return Py_BuildValue("(NN)", pages, others);
failed:
    Py_XDECREF(pages);
    Py_XDECREF(others);
    return NULL;
}

/* ------------------------------------------------------------ columns of responses */

typedef struct {
    const char *start;
    Py_ssize_t size, count;
} Part;

/* Write the header of a MessagePack array, and return its end. */
static char *put_head(char *at, Py_ssize_t count) {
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

static Py_ssize_t head_size(Py_ssize_t count) { return count < 16 ? 1 : count < 1 << 16 ? 3 : 5; }

static int put_version(char *column, Py_ssize_t index, PyObject *number) {
    int64_t version = PyLong_AsLongLong(number);
    if (version == -1 && PyErr_Occurred())
        return -1;
    memcpy(column + 8 * index, &version, 8);
    return 0;
}

static char *copied(char *at, const Part *parts, Py_ssize_t index, Py_ssize_t count) {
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

/* Fetch what later items need: a far page, the columns of a nearer one, and the place of an item in the nearest. */
static void fetch_items(const Loops *self, PyObject *pages, PyObject *places, Py_ssize_t index) {
    fetch_page(self, pages, index + 2 * AHEAD);
    if (index + AHEAD >= PyList_GET_SIZE(pages))
        return;
    fetch_columns(self, PyList_GET_ITEM(pages, index + AHEAD));
    PyObject *number = PyList_GET_ITEM(places, index + AHEAD / 2);
    int overflow;
    long place = PyLong_CheckExact(number) ? PyLong_AsLongAndOverflow(number, &overflow) : -1;
    if (place >= 0 && place < INT_MAX)
        fetch_starts(self, PyList_GET_ITEM(pages, index + AHEAD / 2), place, place + 1);
}

static PyObject *item_columns(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
    static const char nil[] = "\xc0";
    if (arguments != 4 || !PyList_Check(given[0]) || !PyList_Check(given[1]) || !PyDict_Check(given[2]) ||
        PyList_GET_SIZE(given[0]) != PyList_GET_SIZE(given[1])) {
        PyErr_SetString(PyExc_ValueError, "pass lists of pages and places of the same length, a dict, and a limit");
        return NULL;
    }
    Py_ssize_t most = PyLong_AsSsize_t(given[3]);
    if (most == -1 && PyErr_Occurred())
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(given[0]), total = 0, fitting = count;
    Part *parts = PyMem_Malloc(sizeof(Part) * (size_t)(count + 1));
    PyObject *versions = PyBytes_FromStringAndSize(NULL, 8 * count), *items = NULL;
    if (parts == NULL || versions == NULL) {
        if (parts == NULL)
            PyErr_NoMemory();
        goto done;
    }
    char *column = PyBytes_AS_STRING(versions);
    for (Py_ssize_t index = 0; index < count; index++) {
        fetch_items(self, given[0], given[1], index);
        PyObject *page = PyList_GET_ITEM(given[0], index), *number = PyList_GET_ITEM(given[1], index);
        if (check_page(self, page) < 0)
            goto done;
        PyObject *version = *slot_of(self, page, PAGE_VERSION);
        Py_ssize_t place = PyLong_Check(number) ? PyLong_AsSsize_t(number) : wrong("places must be integers");
        if (place == -1 && PyErr_Occurred())
            goto done;
        parts[index] = (Part){nil, 1, 1};
        if (place >= 0 && part_of(self, page, place, place + 1, &parts[index].start, &parts[index].size) < 0)
            goto done;
        if (page == self->no_page && PyDict_GET_SIZE(given[2])) {
            PyObject *name = PyLong_FromSsize_t(index);
            PyObject *other = name == NULL ? NULL : PyDict_GetItemWithError(given[2], name);
            Py_XDECREF(name);
            if (other == NULL && PyErr_Occurred())
                goto done;
            if (other != NULL) {
                if (!PyTuple_Check(other) || PyTuple_GET_SIZE(other) != 2 || !PyLong_Check(PyTuple_GET_ITEM(other, 0)) ||
                    !PyBytes_Check(PyTuple_GET_ITEM(other, 1))) {
                    wrong("others must be pairs of version and item");
                    goto done;
                }
                version = PyTuple_GET_ITEM(other, 0);
                PyObject *item = PyTuple_GET_ITEM(other, 1);
                parts[index] = (Part){PyBytes_AS_STRING(item), PyBytes_GET_SIZE(item), 1};
            }
        }
        if (put_version(column, index, version) < 0)
            goto done;
        if (total + parts[index].size > most) {
            fitting = index;
            break;
        }
        total += parts[index].size;
    }
    if (fitting < count)
        memset(column + 8 * fitting, 0xff, (size_t)(8 * (count - fitting)));
    items = PyBytes_FromStringAndSize(NULL, head_size(count) + total + count - fitting);
    if (items == NULL)
        goto done;
    char *at = put_head(PyBytes_AS_STRING(items), count);
    for (Py_ssize_t index = 0; index < fitting; index++)
        at = copied(at, parts, index, fitting);
    memset(at, nil[0], (size_t)(count - fitting));
done:
    PyMem_Free(parts);
    if (items == NULL) {
        Py_XDECREF(versions);
        return NULL;
    }
    return Py_BuildValue("(NNn)", versions, items, fitting);
}

static PyObject *newest_columns(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
    if (arguments != 4 || !PyList_Check(given[0]) || !PyList_Check(given[1]) ||
        PyList_GET_SIZE(given[0]) != PyList_GET_SIZE(given[1])) {
        PyErr_SetString(PyExc_ValueError, "pass lists of pages and limits of the same length, and two limits in bytes");
        return NULL;
    }
    Py_ssize_t page_most = PyLong_AsSsize_t(given[2]), most = PyErr_Occurred() ? -1 : PyLong_AsSsize_t(given[3]);
    if (PyErr_Occurred())
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(given[0]), total = 0, whole = head_size(count);
    Part *parts = PyMem_Malloc(sizeof(Part) * (size_t)(count + 1));
    PyObject *versions = PyBytes_FromStringAndSize(NULL, 8 * count), *more = PyBytes_FromStringAndSize(NULL, count);
    PyObject *items = NULL;
    int exceeded = 0;
    if (parts == NULL || versions == NULL || more == NULL) {
        if (parts == NULL)
            PyErr_NoMemory();
        goto done;
    }
    for (Py_ssize_t index = 0; index < count; index++) {
        PyObject *page = PyList_GET_ITEM(given[0], index), *number = PyList_GET_ITEM(given[1], index);
        if (check_page(self, page) < 0)
            goto done;
        Py_ssize_t limit = PyLong_Check(number) ? PyLong_AsSsize_t(number) : wrong("limits must be integers");
        if (limit < 0) {
            if (!PyErr_Occurred())
                PyErr_SetString(PyExc_ValueError, "limits must not be negative");
            goto done;
        }
        Part *part = &parts[index];
        Py_ssize_t known = PyList_GET_SIZE(*slot_of(self, page, KEYS));
        part->count = known < limit ? known : limit;
        if (part_of(self, page, known - part->count, known, &part->start, &part->size) < 0 ||
            put_version(PyBytes_AS_STRING(versions), index, *slot_of(self, page, PAGE_VERSION)) < 0)
            goto done;
        PyBytes_AS_STRING(more)[index] = known > limit || PyBytes_GET_SIZE(*slot_of(self, page, LOW));
        total += part->size;
        whole += head_size(part->count) + part->size;
        if (part->size > page_most || total > most) {
            exceeded = 1;
            goto done;
        }
    }
    items = PyBytes_FromStringAndSize(NULL, whole);
    if (items == NULL)
        goto done;
    char *at = put_head(PyBytes_AS_STRING(items), count);
    for (Py_ssize_t index = 0; index < count; index++)
        at = copied(put_head(at, parts[index].count), parts, index, count);
done:
    PyMem_Free(parts);
    if (items == NULL) {
        Py_XDECREF(versions);
        Py_XDECREF(more);
        return exceeded ? Py_NewRef(Py_None) : NULL;
    }
    return Py_BuildValue("(NNN)", versions, more, items);
}

/* ------------------------------------------------------------ merging pages */

/* One item of a feed: its key, the name of its timeline, and where it is. */
typedef struct {
    PyObject *key;
    const char *name;
    Py_ssize_t name_size, page, place;
} Found;

static inline int order_of(const Found *one, const Found *other) {
    int order = compare(one->key, PyBytes_AS_STRING(other->key), PyBytes_GET_SIZE(other->key));
    if (order)
        return order;
    Py_ssize_t least = one->name_size < other->name_size ? one->name_size : other->name_size;
    order = memcmp(one->name, other->name, (size_t)least);
    if (order)
        return order;
    if (one->name_size != other->name_size)
        return one->name_size < other->name_size ? -1 : 1;
    if (one->page != other->page)
        return one->page < other->page ? -1 : 1;
    return (one->place > other->place) - (one->place < other->place);
}

static int newer_first(const void *one, const void *other) { return order_of(other, one); }

/* Put an item into a heap of `count` items, whose oldest one is the first, in place of the one at `at`. */
static void put_down(Found *heap, Py_ssize_t count, Py_ssize_t at, Found item) {
    for (Py_ssize_t child; (child = 2 * at + 1) < count; at = child) {
        if (child + 1 < count && order_of(&heap[child + 1], &heap[child]) < 0)
            child++;
        if (order_of(&item, &heap[child]) <= 0)
            break;
        heap[at] = heap[child];
    }
    heap[at] = item;
}

static void put_up(Found *heap, Py_ssize_t at, Found item) {
    for (Py_ssize_t parent; at > 0 && order_of(&item, &heap[parent = (at - 1) / 2]) < 0; at = parent)
        heap[at] = heap[parent];
    heap[at] = item;
}

/* Check what merging reads of every page; the rest is checked for those with items in the result. */
static int check_keys(const Loops *self, PyObject *page) {
    if (Py_TYPE(page) != self->page_type)
        return wrong("not a CachedPage");
    PyObject *keys = *slot_of(self, page, KEYS), *low = *slot_of(self, page, LOW);
    if (keys == NULL || !PyList_Check(keys) || low == NULL || !PyBytes_Check(low))
        return wrong("a page with columns of other types");
    return 0;
}

/* Fetch the newest keys of the next pages, one step of the way each time: page, list of keys, its end, the key. */
static inline void fetch_newest(const Loops *self, PyObject *pages, Py_ssize_t index) {
    Py_ssize_t count = PyList_GET_SIZE(pages);
    if (index + 4 * AHEAD < count)
        FETCH((char *)PyList_GET_ITEM(pages, index + 4 * AHEAD) + 64);
    for (int step = 3; step > 0; step--) {
        PyObject *page = index + step * AHEAD < count ? PyList_GET_ITEM(pages, index + step * AHEAD) : NULL;
        PyObject *keys = page != NULL && Py_TYPE(page) == self->page_type ? *slot_of(self, page, KEYS) : NULL;
        if (step == 3 && keys != NULL)
            FETCH(keys);
        else if (keys != NULL && PyList_Check(keys) && PyList_GET_SIZE(keys))
            FETCH(step == 2 ? (void *)&PyList_GET_ITEM(keys, PyList_GET_SIZE(keys) - 1)
                            : (void *)PyList_GET_ITEM(keys, PyList_GET_SIZE(keys) - 1));
    }
}

static PyObject *newest_of_all(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
    if (arguments != 5 || !PyList_Check(given[0]) || !PyList_Check(given[1]) || !PyTuple_Check(given[2]) ||
        PyList_GET_SIZE(given[0]) != PyList_GET_SIZE(given[1]) || PyTuple_GET_SIZE(given[2]) != 3) {
        PyErr_SetString(PyExc_ValueError, "pass pages and timelines of the same length, a position, and two limits");
        return NULL;
    }
    PyObject *before = PyTuple_GET_ITEM(given[2], 0), *name = PyTuple_GET_ITEM(given[2], 1);
    PyObject *floor = PyTuple_GET_ITEM(given[2], 2);
    if (!PyBytes_Check(before) || !PyBytes_Check(name) || !PyBytes_Check(floor)) {
        wrong("a position is made of bytes");
        return NULL;
    }
    Py_ssize_t limit = PyLong_AsSsize_t(given[3]), most = PyErr_Occurred() ? -1 : PyLong_AsSsize_t(given[4]);
    if (PyErr_Occurred())
        return NULL;
    if (limit < 1 || limit > PY_SSIZE_T_MAX / (Py_ssize_t)sizeof(Found)) {
        PyErr_SetString(PyExc_ValueError, "the limit must be positive");
        return NULL;
    }
    Py_ssize_t pages = PyList_GET_SIZE(given[0]), count = 0, room = 0, total = 0, fitting = 0;
    Found *heap = NULL;
    Part *parts = NULL;
    PyObject *places = NULL, *items = NULL, *brief = PyList_New(0);
    int more = 0;
    if (brief == NULL)
        return NULL;
    for (Py_ssize_t index = 0; index < pages; index++) {
        PyObject *page = PyList_GET_ITEM(given[0], index), *timeline = PyList_GET_ITEM(given[1], index);
        fetch_newest(self, given[0], index);
        if (check_keys(self, page) < 0)
            goto done;
        if (!PyBytes_Check(timeline)) {
            wrong("timelines must be bytes");
            goto done;
        }
        Py_ssize_t bucket = PyBytes_GET_SIZE(timeline) < BUCKET_BYTES ? PyBytes_GET_SIZE(timeline) : BUCKET_BYTES;
        PyObject *keys = *slot_of(self, page, KEYS);
        Found item = {NULL, PyBytes_AS_STRING(timeline) + bucket, PyBytes_GET_SIZE(timeline) - bucket, index, 0};
        Py_ssize_t end = PyList_GET_SIZE(keys);
        if (PyBytes_GET_SIZE(before)) {
            Py_ssize_t known = end;
            end = place_of(keys, before);
            if (end < 0)
                goto done;
            end += end < known && PyBytes_Check(PyList_GET_ITEM(keys, end)) &&
                   !compare(PyList_GET_ITEM(keys, end), PyBytes_AS_STRING(before), PyBytes_GET_SIZE(before)) &&
                   compare(name, item.name, item.name_size) > 0;
        }
        more |= PyBytes_GET_SIZE(*slot_of(self, page, LOW)) > 0;
        for (item.place = end - 1; item.place >= 0; item.place--) {
            item.key = PyList_GET_ITEM(keys, item.place);
            if (!PyBytes_Check(item.key)) {
                wrong("the keys of a page must be bytes");
                goto done;
            }
            int is_low = compare(item.key, PyBytes_AS_STRING(floor), PyBytes_GET_SIZE(floor)) < 0;
            if (!is_low && count < limit) {
                if (count == room) {
                    Py_ssize_t larger = room ? 2 * room : 64;
                    Found *grown = PyMem_Realloc(heap, sizeof(Found) * (size_t)larger);
                    if (grown == NULL) {
                        PyErr_NoMemory();
                        goto done;
                    }
                    heap = grown;
                    room = larger;
                }
                put_up(heap, count++, item);
                continue;
            }
            more = 1;
            if (is_low || order_of(&item, &heap[0]) < 0)
                break;
            put_down(heap, count, 0, item);
        }
    }
    PyObject *least = count == limit ? heap[0].key : NULL;
    for (Py_ssize_t index = 0; index < pages; index++) {
        PyObject *low = *slot_of(self, PyList_GET_ITEM(given[0], index), LOW);
        int is_brief = least == NULL ? PyBytes_GET_SIZE(low) > 0
                                     : compare(low, PyBytes_AS_STRING(least), PyBytes_GET_SIZE(least)) > 0;
        if (is_brief && append(brief, index) < 0)
            goto done;
    }
    if (count)
        qsort(heap, (size_t)count, sizeof(Found), newer_first);
    parts = PyMem_Malloc(sizeof(Part) * (size_t)(count + 1));
    if (parts == NULL) {
        PyErr_NoMemory();
        goto done;
    }
    for (; fitting < count; fitting++) {
        const Found *item = &heap[fitting];
        Part *part = &parts[fitting];
        PyObject *page = PyList_GET_ITEM(given[0], item->page);
        if (check_page(self, page) < 0 ||
            part_of(self, page, item->place, item->place + 1, &part->start, &part->size) < 0)
            goto done;
        if (fitting && total + part->size > most)
            break;
        total += part->size;
    }
    places = PyBytes_FromStringAndSize(NULL, 4 * fitting);
    items = places == NULL ? NULL : PyBytes_FromStringAndSize(NULL, head_size(fitting) + total);
    if (items == NULL)
        goto done;
    char *at = put_head(PyBytes_AS_STRING(items), fitting);
    for (Py_ssize_t index = 0; index < fitting; index++) {
        uint32_t number = (uint32_t)heap[index].page;
        memcpy(PyBytes_AS_STRING(places) + 4 * index, &number, 4);
        at = copied(at, parts, index, fitting);
    }
done:
    PyMem_Free(heap);
    PyMem_Free(parts);
    if (items == NULL) {
        Py_XDECREF(places);
        Py_DECREF(brief);
        return NULL;
    }
    return Py_BuildValue("(NNNN)", places, items, PyBool_FromLong(more || fitting < count), brief);
}

/* ------------------------------------------------------------ whether pages are current */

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

static PyObject *questions(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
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

/* Read a replica's vote: its mark, and a flag for each page of its question; -1 with an exception if it is malformed. */
static int read_vote(PyObject *vote, Py_ssize_t count, int64_t *mark, char **refused) {
    if (!PyTuple_Check(vote) || PyTuple_GET_SIZE(vote) != 2 || !PyLong_Check(PyTuple_GET_ITEM(vote, 0)) ||
        !PyList_Check(PyTuple_GET_ITEM(vote, 1)))
        return wrong("a vote is None, or a mark and a list of indices");
    *mark = PyLong_AsLongLong(PyTuple_GET_ITEM(vote, 0));
    if (*mark == -1 && PyErr_Occurred())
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

static PyObject *unproven(Loops *self, PyObject *const *given, Py_ssize_t arguments) {
    Py_ssize_t replicas = arguments == 3 && PyList_Check(given[2]) ? PyList_GET_SIZE(given[2]) : 0;
    if (replicas < 1 || replicas > MAX_REPLICAS || !PyList_Check(given[0]) || !PyBytes_Check(given[1])) {
        PyErr_SetString(PyExc_ValueError, "pass a list of pages, voters as bytes, and a list of votes");
        return NULL;
    }
    Py_ssize_t count = PyList_GET_SIZE(given[0]), places[MAX_REPLICAS] = {0};
    int64_t marks[MAX_REPLICAS] = {0};
    char *refused[MAX_REPLICAS] = {NULL};
    int absent = 0, asked;
    PyObject *found = PyList_New(0);
    if (found == NULL)
        return NULL;
    for (int replica = 0; replica < replicas; replica++) {
        PyObject *vote = PyList_GET_ITEM(given[2], replica);
        if (vote == Py_None)
            absent |= 1 << replica;
        else if (read_vote(vote, count, &marks[replica], &refused[replica]) < 0)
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
                proven &= !memcmp(label + MARKS + 8 * replica, &marks[replica], 8);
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

/* ------------------------------------------------------------ the type and the module */

/* Return the offset of a slot of the type, -1 with an exception if it has none of that name. */
static Py_ssize_t offset_of(PyTypeObject *type, const char *name) {
    PyObject *member = PyObject_GetAttrString((PyObject *)type, name);
    if (member == NULL)
        return -1;
    Py_ssize_t offset = -1;
    if (Py_TYPE(member) == &PyMemberDescr_Type && PyDescr_TYPE(member) == type &&
        ((PyMemberDescrObject *)member)->d_member->type == T_OBJECT_EX)
        offset = ((PyMemberDescrObject *)member)->d_member->offset;
    else
        PyErr_Format(PyExc_TypeError, "%s has no slot `%s`", type->tp_name, name);
    Py_DECREF(member);
    return offset;
}

static PyObject *loops_new(PyTypeObject *type, PyObject *arguments, PyObject *named) {
    static char *names[] = {"page_type", "no_page", "least_key", "longest_key", NULL};
    PyObject *page_type, *no_page;
    Py_ssize_t least, longest;
    if (!PyArg_ParseTupleAndKeywords(arguments, named, "O!Onn", names, &PyType_Type, &page_type, &no_page, &least,
                                     &longest))
        return NULL;
    Loops *self = (Loops *)type->tp_alloc(type, 0);
    if (self == NULL)
        return NULL;
    self->page_type = (PyTypeObject *)Py_NewRef(page_type);
    self->no_page = Py_NewRef(no_page);
    self->least_key = least;
    self->longest_key = longest;
    for (int slot = 0; slot < SLOTS; slot++) {
        self->slots[slot] = offset_of(self->page_type, slot_names[slot]);
        if (self->slots[slot] < 0) {
            Py_DECREF(self);
            return NULL;
        }
    }
    if (check_page(self, no_page) < 0) {
        Py_DECREF(self);
        return NULL;
    }
    return (PyObject *)self;
}

static void loops_dealloc(Loops *self) {
    PyTypeObject *type = Py_TYPE(self);
    Py_XDECREF(self->page_type);
    Py_XDECREF(self->no_page);
    type->tp_free(self);
    Py_DECREF(type);
}

#define METHOD(name, text) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, text}

static PyMethodDef loops_methods[] = {
    METHOD(find_items, "See `page_columns.find_items`."),
    METHOD(find_newest, "See `page_columns.find_newest`."),
    METHOD(item_columns, "See `page_columns.item_columns`."),
    METHOD(newest_columns, "See `page_columns.newest_columns`."),
    METHOD(newest_of_all, "See `page_columns.newest_of_all`."),
    METHOD(questions, "See `labels.questions`."),
    METHOD(unproven, "See `labels.unproven`."),
    {NULL, NULL, 0, NULL},
};

static PyType_Slot loops_slots[] = {
    {Py_tp_doc, "Loops over cached pages."},
    {Py_tp_new, loops_new},
    {Py_tp_dealloc, loops_dealloc},
    {Py_tp_methods, loops_methods},
    {0, NULL},
};

static PyType_Spec loops_spec = {
    .name = "timetier.cluster.cache._native.Loops",
    .basicsize = sizeof(Loops),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = loops_slots,
};

static int module_exec(PyObject *module) {
    const uint16_t one = 1;
    if (*(const char *)&one != 1) {
        PyErr_SetString(PyExc_ImportError, "labels are little-endian, and this machine is not");
        return -1;
    }
    PyObject *type = PyType_FromSpec(&loops_spec);
    int failed = type == NULL || PyModule_AddObjectRef(module, "Loops", type) < 0;
    Py_XDECREF(type);
    return failed ? -1 : 0;
}

static PyModuleDef_Slot module_slots[] = {{Py_mod_exec, module_exec}, {0, NULL}};

static struct PyModuleDef module_definition = {PyModuleDef_HEAD_INIT, .m_name = "_native", .m_slots = module_slots};

PyMODINIT_FUNC PyInit__native(void) { return PyModuleDef_Init(&module_definition); }
