cimport cython

cdef object KEYED, NO_BALLOT, STAMPED

cpdef bint may_be_in_gap(bytes request_id, long long seen, long long first, long long forgotten) except -1

cdef class Timeline:
    cdef public bytes key, digest, deletions
    cdef public long long noted, chosen, last_write_batch, floor, log_low, log_split, log_bytes, checked, written
    cdef public long long stamp, forgotten, wiped, open_bytes, linked, linked_at
    cdef public double backoff_s, wakes_at, asked_until
    cdef public bint learned, repairing
    cdef public dict ids, waiting
    cdef public list settles
    cdef public object ballot, origin, deleted_spans, promised, accepted, record, proposal, newest, held, incoming

    cpdef bint is_unused(self) except -1
    cpdef bint may_accept(self, entry, ballot) except -1
    cpdef bint has_accepted(self, entry, ballot) except -1
    cpdef apply(self, ballot)
    cpdef bint has_long_tail(self, long long keep_entries, long long keep_bytes) except -1

    @cython.locals(request_id=bytes)
    cpdef raise_stamp(self, request_ids)

    @cython.locals(ids=dict, held=Py_ssize_t)
    cpdef Py_ssize_t remember(self, entry, request_ids, long long window)

    cpdef bint needs_ids(self, bytes request_id) except -1
    cpdef long long entry_of(self, bytes request_id) except -1
    cpdef bint may_have_forgotten(self, bytes request_id, long long seen) except -1
    cpdef bint is_stale(self, bytes request_id, long long seen, long long window) except -1
    cpdef bint lacks(self, long long seen, long long if_version) except -1
    cpdef bint has_passed(self, long long version) except -1

    cpdef delete_older(self, record)
