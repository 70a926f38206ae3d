cimport cython

cdef bytes RECEIPT, RECEIPT_INDEX
cdef object KEYED

cpdef bytes receipt_key(bytes timeline, version)

cpdef bytes index_key(bytes timeline, bytes sought_id)

@cython.locals(request_id=bytes)
cdef bint _has_keyed(request_ids) except -1

cdef _receipt_of(record, now_us)

@cython.locals(request_id=bytes, prefix=bytes)
cdef _add_index_rows(bytes name, request_ids, list names, list versions)
