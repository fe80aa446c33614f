"""C types for debt.py."""

cdef class WorkDebt:  # in the order of the dataclass
    cdef public object allowance, owed

    cpdef charge(self, work)
