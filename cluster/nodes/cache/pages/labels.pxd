cimport cython
from libc.stdint cimport int64_t

from .page cimport CachedPage

ctypedef const int64_t[::1] Labels
ctypedef int64_t[::1] Words

cdef Py_ssize_t _WORDS

@cython.locals(labels=Labels, words=Words, buffer=bytearray, count=Py_ssize_t, replica=int, asked=Py_ssize_t, index=Py_ssize_t, at=Py_ssize_t)
cpdef list questions(pages, bytes voters, int replicas)

@cython.locals(labels=Labels, horizon_hash=int64_t, others=set, replica=int, asked=Py_ssize_t, index=Py_ssize_t, at=Py_ssize_t)
cpdef list unconfirmed(pages, bytes voters, votes)

@cython.locals(page=CachedPage)
cdef _words_of(pages)
