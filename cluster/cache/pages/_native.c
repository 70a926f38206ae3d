/* The innermost loops of a cache node, for machines with a C compiler.
 *
 * `page_columns.py` and `labels.py` do the same in Python: they say why, and are used where this module could not be
 * built. Both must give the same results (tests/cluster/cache/pages/test_native.py). Every size and type that comes from Python
 * is checked, and nothing is kept of the arguments. Pages are read directly, at the offsets of their slots.
 *
 * Pages and their items are spread over much memory. So the loops look ahead: while one item is processed, the CPU
 * already fetches the next ones.
 */
#include "_native.h"

#include <structmember.h>

static const char *const slot_names[SLOTS] = {"keys", "label", "low", "high", "packed", "starts", "used", "version"};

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

#define METHOD(name, text) {#name, (PyCFunction)(void (*)(void))loops_##name, METH_FASTCALL, text}

static PyMethodDef loops_methods[] = {
    METHOD(find_items, "See `page_columns.find_items`."),
    METHOD(find_newest, "See `page_columns.find_newest`."),
    METHOD(item_columns, "See `page_columns.item_columns`."),
    METHOD(newest_columns, "See `page_columns.newest_columns`."),
    METHOD(newest_of_all, "See `page_columns.newest_of_all`."),
    METHOD(plain_columns, "See `page_columns.plain_columns`."),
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
    .name = "timetier.cluster.cache.pages._native.Loops",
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
