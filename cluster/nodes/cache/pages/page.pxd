cdef class CachedPage:
    cdef public object version, horizon, starts
    cdef public bytes low, high, packed, label, joined_keys
    cdef public list keys
    cdef public bint used
    cdef public Py_ssize_t _nbytes
