cimport cython

cdef Py_ssize_t _HEAD_BYTES, _REFERENCE_BYTES, _PLACEHOLDER_BYTES, _CHUNK_ID_BYTES
cdef object _LEAST, _MOST

cdef bint _is_plain(owner, timestamp) except -1

@cython.locals(owners=list, timestamps=list, index=Py_ssize_t)
cpdef item_columns(list addresses, timelines)

@cython.locals(size=Py_ssize_t, is_item=bint)
cpdef bint has_head(things) except -1
