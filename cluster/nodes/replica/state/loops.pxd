cimport cython

from .timeline cimport Timeline

cdef Py_ssize_t MAX_ITEM_KEY_BYTES, MIN_ITEM_KEY_BYTES, REQUEST_ID_BYTES, SYSTEM_BYTES, VERSION_BYTES
cdef unsigned char DELETE, ERASE, PUT, WIPE
cdef bytes ITEM, ITEM_KEY_END, LOG, NO_ITEM_KEY
cdef object NO_BALLOT, _version_bytes

cpdef bint is_item_key(bytes key) except -1

cpdef bint has_task(bytes timeline, bytes kinds) except -1

cdef bint _is_common(bytes timeline, bytes kinds, jump) except -1

@cython.locals(timeline=Timeline, index=Py_ssize_t, low=Py_ssize_t, high=Py_ssize_t, request_id=bytes, kinds=bytes)
@cython.locals(request_ids=list, seen=list, conditions=list, lows=list, keys=list)
cpdef claim_all(list timelines, list rights, requests, ballot, long long window)

@cython.locals(timeline=Timeline, at=Py_ssize_t, low=Py_ssize_t, total=Py_ssize_t, size=Py_ssize_t, kinds=bytes, ids=list)
@cython.locals(request_ids=list, seen=list, conditions=list, lows=list, keys=list, contents=list, high=Py_ssize_t)
cpdef propose_all(list timelines, list indices, requests, job, deadline, attempt, written, on_broken_rule)

@cython.locals(ids=list, keys=list, contents=list)
cpdef accept_batch_columns(list values)

@cython.locals(index=Py_ssize_t, low=Py_ssize_t, high=Py_ssize_t, id_at=Py_ssize_t, _=Py_ssize_t, ids=bytes, kinds=bytes)
@cython.locals(written=list, id_counts=list, counts=list, keys=list, contents=list)
cpdef list accept_batch_values(message, list entries)

@cython.locals(timeline=Timeline, index=Py_ssize_t)
cpdef admit_all(list timelines, list rights, list entries, list values, ballot)

@cython.locals(timeline=Timeline, index=Py_ssize_t, at=Py_ssize_t, size=Py_ssize_t, key=bytes, version=bytes, kinds=bytes)
cpdef entry_rows(list timelines, ballot, list values, bint vote, long long batch)

@cython.locals(timeline=Timeline, index=Py_ssize_t)
cpdef accepted_at(timelines, list entries, ballot)

@cython.locals(timeline=Timeline, more=Py_ssize_t)
cpdef apply_all(list timelines, ballot, long long window)

@cython.locals(timeline=Timeline, index=Py_ssize_t, keep_entries=cython.longlong, keep_bytes=cython.longlong)
cpdef list finish_all(list timelines, list records, settings, drop, end_proposal, on_error)

@cython.locals(timeline=Timeline)
cpdef list chosen_of(list timelines)

@cython.locals(timeline=Timeline, chosen=cython.longlong)
cpdef changes(list changed, long long durable, list waiting, served=*)

cpdef bint is_newest(bytes key, version, as_of, bytes found) except -1

@cython.locals(version=cython.ulonglong, at=Py_ssize_t)
cdef object _version_in(bytes name)

@cython.locals(written=cython.longlong, at=Py_ssize_t)
cdef object _written_in(bytes row)

@cython.locals(name=bytes, row=bytes, key=bytes, last=bytes, size=Py_ssize_t, kind=cython.uchar, head=Py_ssize_t)
@cython.locals(overhead=Py_ssize_t)
cpdef plain_rows(
    rows, Py_ssize_t key_at, cleared, chosen, Py_ssize_t limit, Py_ssize_t room, list keys, list values, list versions, list times
)

@cython.locals(name=bytes, key=bytes, found=bytes)
cpdef newest_rows(list rows, Py_ssize_t key_at, as_of)
