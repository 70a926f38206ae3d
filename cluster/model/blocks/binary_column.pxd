cimport cython
from libc.stdint cimport int32_t

@cython.final
cdef class BinaryColumn:
    cdef const int32_t[::1] _offsets
    cdef object _data
    cdef Py_ssize_t _base

    @cython.locals(start=Py_ssize_t, at=Py_ssize_t, data=bytes)
    cpdef list part(self, Py_ssize_t first, Py_ssize_t last)
    @cython.locals(high=Py_ssize_t, middle=Py_ssize_t)
    cpdef Py_ssize_t place_of(self, bytes wanted, Py_ssize_t low) except -1
    cpdef bint has_data(self, Py_ssize_t first, Py_ssize_t last) except -1
    cpdef Py_ssize_t size(self, Py_ssize_t first, Py_ssize_t last) except -1
    cdef bytes _joined(self, Py_ssize_t first, Py_ssize_t last)
