cimport cython

from .page cimport CachedPage

ctypedef const char* Bytes

cdef Py_ssize_t _KEY_BYTES, _MOST_JOINED_KEYS

@cython.locals(joined=bytes, at=Py_ssize_t, known=list, low=Py_ssize_t, high=Py_ssize_t, middle=Py_ssize_t, other=bytes)
cdef Py_ssize_t _place_of(CachedPage page, bytes key) except -2

@cython.locals(total=Py_ssize_t, index=Py_ssize_t, item=bytes)
cdef Py_ssize_t _fitting(list items, Py_ssize_t max_bytes) except -1

@cython.locals(page=CachedPage, place=Py_ssize_t, index=Py_ssize_t, key=bytes)
cpdef find_items(cached, timelines, keys)

@cython.locals(page=CachedPage, bound=bytes, limit=Py_ssize_t)
cpdef find_newest(cached, timelines, before, limits)

@cython.locals(page=CachedPage, place=Py_ssize_t, index=Py_ssize_t, low=Py_ssize_t, high=Py_ssize_t, packed=Bytes)
cpdef item_columns(pages, places, others, max_bytes)

@cython.locals(page=CachedPage, limit=Py_ssize_t, count=Py_ssize_t, size=Py_ssize_t, packed=bytes)
cpdef newest_columns(pages, limits, Py_ssize_t max_page_bytes, Py_ssize_t max_bytes)

@cython.locals(page=CachedPage, index=Py_ssize_t, place=Py_ssize_t, end=Py_ssize_t, keys=list, more=bint)
@cython.locals(before=bytes, after=bytes, first=bytes, key=bytes, floor=bytes)
cpdef newest_of_all(pages, timelines, tuple position, Py_ssize_t limit, max_bytes)
