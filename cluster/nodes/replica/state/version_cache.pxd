cimport cython
from libc.stdint cimport int64_t, uint64_t

ctypedef const uint64_t[::1] Halves
ctypedef const int64_t[::1] Numbers

cdef Py_ssize_t _WAYS

cdef class VersionCache:
    cdef public uint64_t rows
    cdef public Py_ssize_t entries, warm
    cdef public object seed, _memory, _sequence, _low, _high, _versions
    cdef uint64_t[::1] _sequence_of, _low_of, _high_of
    cdef int64_t[::1] _version_of

    @cython.locals(halves=Halves, at=Py_ssize_t)
    cpdef list look_up(self, bytes digests)
    @cython.locals(halves=Halves, wanted=Numbers, at=Py_ssize_t, known=int64_t)
    cpdef list differing(self, bytes digests, bytes versions)
    @cython.locals(halves=Halves, clean=Numbers, at=Py_ssize_t)
    cpdef note(self, bytes digests, bytes versions)
    @cython.locals(halves=Halves, at=Py_ssize_t, place=Py_ssize_t)
    cpdef mark_dirty(self, bytes digests)
    cpdef Py_ssize_t _row_of(self, uint64_t low) except -1
    @cython.locals(place=Py_ssize_t)
    cdef Py_ssize_t _place_of(self, Py_ssize_t row, uint64_t low) except -2
    @cython.locals(row=Py_ssize_t, place=Py_ssize_t, version=int64_t)
    cdef int64_t _look_at(self, uint64_t low, uint64_t high) except? -2
    @cython.locals(row=Py_ssize_t, place=Py_ssize_t)
    cdef _note_one(self, uint64_t low, uint64_t high, int64_t version)
    @cython.locals(first=Py_ssize_t, at=Py_ssize_t)
    cpdef _put_first(self, Py_ssize_t row, Py_ssize_t place, uint64_t low, uint64_t high, int64_t version)
