"""libzmq's functions, called by address because pyzmq's wheel has the library but no header."""

from libc.stdint cimport uint64_t, uintptr_t

cdef enum:
    ZMQ_DONTWAIT_ = 1
    ZMQ_SNDMORE_ = 2
    ZMQ_SRCFD_ = 2
    ZMQ_EVENTS_ = 15
    ZMQ_POLLIN_ = 1

cdef struct zmq_msg:
    uint64_t opaque[8]

cdef struct Zmq:
    int (*init)(zmq_msg *) noexcept nogil
    int (*init_size)(zmq_msg *, size_t) noexcept nogil
    int (*init_data)(zmq_msg *, void *, size_t, void (*)(void *, void *) noexcept nogil,
                     void *) noexcept nogil
    int (*close)(zmq_msg *) noexcept nogil
    int (*more)(zmq_msg *) noexcept nogil
    void *(*data)(zmq_msg *) noexcept nogil
    size_t (*size)(zmq_msg *) noexcept nogil
    int (*recv)(zmq_msg *, void *, int) noexcept nogil
    int (*send)(zmq_msg *, void *, int) noexcept nogil
    int (*get)(zmq_msg *, int) noexcept nogil
    const char *(*gets)(zmq_msg *, const char *) noexcept nogil
    int (*option)(void *, int, void *, size_t *) noexcept nogil
    int (*err)() noexcept nogil


cdef inline zmq_load(Zmq *z, address_of):
    """Fills a table from `zmq_library.functions()`, which are in the order of its fields."""
    names = (
        "msg_init",
        "msg_init_size",
        "msg_init_data",
        "msg_close",
        "msg_more",
        "msg_data",
        "msg_size",
        "msg_recv",
        "msg_send",
        "msg_get",
        "msg_gets",
        "getsockopt",
        "errno",
    )
    assert len(names) * sizeof(uintptr_t) == sizeof(Zmq)
    for i in range(len(names)):
        (<uintptr_t *> z)[i] = address_of("zmq_" + names[i])
