"""The WAL's writer thread, which writes and fsyncs buffers in order without holding the GIL.

It implements `DiskWriter` of storage/wal/disk.py. Each submitted buffer or rename gets the next
ticket number. An eventfd wakes the caller's poll loop when tickets have finished.

Each buffer may end with a sync mark (wal_records.pyx), which says that the records before it are
fsynced. Recovery uses it to tell corrupt records from an unfinished write. So it must not reach the
disk before they do.

Invariants
 1. Tickets finish in the order of submission, and only after their bytes have been fsynced.
 2. Group commit: all buffers that were queued for one file during the previous fsync share the next
    fsync. A file is fsynced before the first write to another file, and before a rename.
 3. The first failed system call stops the thread. The error is kept, nothing more is written, the
    fsync is never retried, and no further ticket finishes. Linux may drop the pages of a failed
    fsync, so a second one could succeed without them.
 4. The `mark_bytes` of the last buffer of an fsync (the sync mark) and its copy are written after
    that fsync, and before the ticket finishes. They get no fsync of their own. Before later buffers
    overwrite both, the copy moves beyond those buffers. So finished tickets have their proof at any
    moment.
 5. An idle thread sleeps on a condition variable, without a timeout or spinning.
 6. An fsync covers at most PART_BYTES. So a slow disk shows progress during a large write.

This is a C thread because a Python thread must take the GIL between two fsyncs, which takes up to
5 ms while the loop decodes a large batch. For a single record both are equally fast: 6-33 against
6-34 us p50 from submit to wake-up, on a disk without latency.
"""

import os
from collections import deque

from cpython.buffer cimport PyBuffer_IsContiguous
from cpython.memoryview cimport PyMemoryView_GET_BUFFER
from libc.errno cimport EINTR, EIO, errno
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport rename
from posix.uio cimport iovec, pwritev
from posix.unistd cimport fdatasync, fsync, pread, read, write

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_clear, kv_buf_free, kv_buf_grow
from kvnode._core.bytes.thread_start cimport pthread_join, pthread_t, start_thread
from kvnode._core.wal.wal_records cimport BLOCK_BYTES, HEADER_BYTES, mark_copy_offset
from kvnode._core.shared.meters cimport Counter, Histogram, meter_now_ns

from kvnode._core.shared import metrics
from kvnode.base.errors import DiskError

cdef Counter WAL_BYTES = metrics.WAL_BYTES
cdef Histogram WAL_WRITE_TIME = metrics.WAL_WRITE_TIME
cdef Histogram WAL_FSYNC_TIME = metrics.WAL_FSYNC_TIME


cdef extern from "threads.h" nogil:
    ctypedef struct pthread_mutex_t:
        pass
    ctypedef struct pthread_cond_t:
        pass
    int pthread_mutex_init(pthread_mutex_t *m, void *attr)
    int pthread_mutex_destroy(pthread_mutex_t *m)
    int pthread_mutex_lock(pthread_mutex_t *m)
    int pthread_mutex_unlock(pthread_mutex_t *m)
    int pthread_cond_init(pthread_cond_t *c, void *attr)
    int pthread_cond_destroy(pthread_cond_t *c)
    int pthread_cond_signal(pthread_cond_t *c)
    int pthread_cond_wait(pthread_cond_t *c, pthread_mutex_t *m)

cdef enum:
    JOINED_BUFFERS_MAX = 256  # buffers joined in one pwritev
    PART_BYTES = 8 << 20
    NS_PER_BYTE = 500  # the slowest disk that never counts as stalled writes 2 MB/s

cdef uint8_t ZEROS[BLOCK_BYTES + HEADER_BYTES]  # fills the gap between a sync mark and its copy

cdef struct LogOperation:
    uint64_t ticket
    int fd  # the file to write, or the directory to fsync after a rename
    const uint8_t *p  # NULL for a rename
    size_t n
    size_t mark_bytes  # the bytes of the sync mark, which follows the n bytes
    int64_t offset
    const char *src
    const char *dst

# Shared by both threads. `lock` guards all but `event_fd` and `group`.
cdef struct LogWriterState:
    pthread_mutex_t lock
    pthread_cond_t wake
    int event_fd
    bint stop
    kv_buf inbox  # an array of LogOperation that waits for the thread
    kv_buf group  # the array of LogOperation that the thread is working on
    uint64_t done  # the highest finished ticket
    uint64_t wakeups  # each is counted before it is written to the eventfd
    uint64_t due_ns  # when the current part should be fsynced, or when the last one was
    int failed  # errno, or 0
    const char *failed_in


cdef int fail(LogWriterState *state, const char *call) noexcept nogil:
    """Record errno as the writer's failure, and return -1."""
    cdef int error = errno
    pthread_mutex_lock(&state.lock)
    state.failed_in = call
    state.failed = error or EIO
    pthread_mutex_unlock(&state.lock)
    return -1


cdef void wake_caller(LogWriterState *state) noexcept nogil:
    cdef uint64_t increment = 1
    pthread_mutex_lock(&state.lock)
    state.wakeups += 1
    pthread_mutex_unlock(&state.lock)
    write(state.event_fd, &increment, 8)


cdef void set_due(LogWriterState *state, uint64_t due_ns) noexcept nogil:
    pthread_mutex_lock(&state.lock)
    state.due_ns = due_ns
    pthread_mutex_unlock(&state.lock)


cdef int write_some(
    LogWriterState *state, LogOperation *ops, size_t n, size_t skip, size_t size
) noexcept nogil:
    """Write up to `size` bytes of the buffers, after the first `skip`, joining adjacent ones.

    Return the number of bytes written, or -1.
    """
    cdef iovec iov[JOINED_BUFFERS_MAX]
    cdef size_t i = 0
    cdef int joined = 0
    # Find the buffer in which the earlier writes have ended.
    while skip >= ops[i].n:
        skip -= ops[i].n
        i += 1
    cdef int64_t offset = ops[i].offset + skip
    cdef int64_t end = ops[i].offset
    # One pwritev covers one range of the file, so a buffer joins only if it starts at `end`.
    while size and i < n and joined < JOINED_BUFFERS_MAX and ops[i].offset == end:
        iov[joined] = iovec(<void *>(ops[i].p + skip), min(size, ops[i].n - skip))
        size -= iov[joined].iov_len
        end += ops[i].n
        skip = 0
        i += 1
        joined += 1
    cdef ssize_t got = pwritev(ops[0].fd, iov, joined, offset)
    if got < 0:
        # After an interruption nothing is written, and the caller tries again.
        return 0 if errno == EINTR else fail(state, "pwritev")
    WAL_BYTES.add(<uint64_t>got)
    return <int>got


cdef int write_and_sync(LogWriterState *state, LogOperation *ops, size_t n) noexcept nogil:
    """Write buffers to one file, and fsync it after each part. Return 0 or -1."""
    cdef size_t i, part_end
    cdef size_t at = 0
    cdef size_t total = 0
    cdef uint64_t written
    cdef uint64_t now = meter_now_ns()
    cdef int got
    for i in range(n):
        total += ops[i].n
    while at < total:
        part_end = min(total, at + PART_BYTES)
        # stalled_us counts from this deadline, so a large write alone is not taken for a stall.
        set_due(state, now + (part_end - at) * NS_PER_BYTE)
        # Resume after a short write. If the disk is full, the next call fails with ENOSPC.
        while at < part_end:
            got = write_some(state, ops, n, at, part_end - at)
            if got < 0:
                return -1
            at += got
        written = meter_now_ns()
        WAL_WRITE_TIME.observe(written - now)
        if fdatasync(ops[0].fd) != 0:
            return fail(state, "fdatasync")
        now = meter_now_ns()
        WAL_FSYNC_TIME.observe(now - written)
    set_due(state, now)
    return 0


cdef int write_unsynced(
    LogWriterState *state, int fd, iovec *iov, int count, uint64_t offset
) noexcept nogil:
    """Write sync marks. A short write is harmless, because recovery also works without them."""
    while pwritev(fd, iov, count, offset) < 0:
        if errno != EINTR:
            return fail(state, "pwritev of the durable mark")
    return 0


cdef int move_mark_copy(
    LogWriterState *state, LogOperation *first, LogOperation *last
) noexcept nogil:
    """Keep the proof of the previous fsync out of the way of these buffers. Return 0 or -1.

    Their own headers are no substitute, because they may have been encoded before that fsync.
    """
    cdef uint8_t mark[HEADER_BYTES]
    cdef uint64_t target = mark_copy_offset(last.offset + last.n)
    # Nothing moves if no sync marks are written, if the file has no earlier fsync, or if these
    # buffers and their sync mark end before the present copy.
    if first.mark_bytes == 0 or first.offset == 0 or target == mark_copy_offset(first.offset):
        return 0
    # The previous sync mark is still in the file, where the first buffer is about to be written.
    cdef ssize_t got = pread(first.fd, mark, first.mark_bytes, first.offset)
    if got < 0:
        return fail(state, "pread of the durable mark")
    cdef iovec iov = iovec(&mark[0], got)
    return write_unsynced(state, first.fd, &iov, 1, target)


cdef int write_mark(LogWriterState *state, LogOperation *last) noexcept nogil:
    """Write the sync mark and its copy with one system call (invariant 4). Return 0 or -1."""
    cdef iovec iov[3]
    cdef uint64_t end = last.offset + last.n
    if last.mark_bytes == 0:
        return 0
    iov[0] = iovec(<void *>(last.p + last.n), last.mark_bytes)
    iov[1] = iovec(&ZEROS[0], mark_copy_offset(end) - end - last.mark_bytes)
    iov[2] = iov[0]
    return write_unsynced(state, last.fd, iov, 3, end)


cdef int run_group(LogWriterState *state, LogOperation *ops, size_t n, bint notify) noexcept nogil:
    """Execute the operations in order and finish their tickets. Return 0 or -1."""
    cdef LogOperation *last
    cdef size_t count
    cdef size_t i = 0
    while i < n:
        count = 1
        if ops[i].p == NULL:
            if rename(ops[i].src, ops[i].dst) != 0:
                return fail(state, "rename")
            if fsync(ops[i].fd) != 0:
                return fail(state, "fsync of the directory")
        else:
            # Consecutive buffers for the same file share an fsync (invariant 2).
            while i + count < n and ops[i + count].p != NULL and ops[i + count].fd == ops[i].fd:
                count += 1
            last = ops + (i + count - 1)
            # These three steps must keep their order (invariant 4).
            if move_mark_copy(state, ops + i, last) != 0:
                return -1
            if write_and_sync(state, ops + i, count) != 0:
                return -1
            if write_mark(state, last) != 0:
                return -1
        i += count
        pthread_mutex_lock(&state.lock)
        state.done = ops[i - 1].ticket
        pthread_mutex_unlock(&state.lock)
        if notify:
            wake_caller(state)
    return 0


cdef void *run(void *arg) noexcept nogil:
    cdef LogWriterState *state = <LogWriterState *>arg
    cdef size_t count
    while True:
        pthread_mutex_lock(&state.lock)
        while state.inbox.n == 0 and not state.stop:
            pthread_cond_wait(&state.wake, &state.lock)
        # Take everything that is queued. The caller can queue more while these buffers are written.
        state.group, state.inbox = state.inbox, state.group
        kv_buf_clear(&state.inbox)
        pthread_mutex_unlock(&state.lock)
        # This happens only after `stop`, once all queued work is done.
        if state.group.n == 0:
            return NULL
        count = state.group.n // sizeof(LogOperation)
        if run_group(state, <LogOperation *>state.group.p, count, notify=True) != 0:
            wake_caller(state)
            return NULL


cdef class LogWriter:
    """Owns one writer thread. Only one Python thread may use it."""

    cdef LogWriterState state
    cdef pthread_t thread
    cdef bint running
    cdef uint64_t ticket  # the last one submitted
    cdef uint64_t wakeups_read
    cdef object held  # (ticket, objects that the thread still reads, submit time in ns)

    def __cinit__(self):
        pthread_mutex_init(&self.state.lock, NULL)
        pthread_cond_init(&self.state.wake, NULL)
        self.held = deque()
        self.state.event_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.running = start_thread(&self.thread, run, &self.state) == 0
        if not self.running:
            raise DiskError("can't start the WAL writer thread: the thread limit is reached")

    def __dealloc__(self):
        self._stop()
        pthread_cond_destroy(&self.state.wake)
        pthread_mutex_destroy(&self.state.lock)
        kv_buf_free(&self.state.inbox)
        kv_buf_free(&self.state.group)

    cdef void _stop(self) noexcept:
        if self.running:
            self.running = False
            with nogil:
                pthread_mutex_lock(&self.state.lock)
                self.state.stop = True
                pthread_cond_signal(&self.state.wake)
                pthread_mutex_unlock(&self.state.lock)
                pthread_join(self.thread, NULL)

    cdef uint64_t _done(self) noexcept:
        pthread_mutex_lock(&self.state.lock)
        cdef uint64_t done = self.state.done
        pthread_mutex_unlock(&self.state.lock)
        return done

    cdef uint64_t _submit(self, LogOperation *op, owner, bint here) except 0:
        """Execute or queue `op`, whose pointers stay valid as long as `owner` lives."""
        cdef LogOperation *slot
        if not self.running:
            raise DiskError("the WAL writer is closed")
        op.ticket = self.ticket + 1
        if here and self._done() == self.ticket:  # a failed ticket is never done
            # The thread is idle, so writing here keeps the order of tickets (invariant 1). A
            # failure is kept in the state, as one of the thread would be.
            with nogil:
                run_group(&self.state, op, 1, notify=False)
        else:
            self.held.append((op.ticket, owner, meter_now_ns()))
            with nogil:
                pthread_mutex_lock(&self.state.lock)
                slot = <LogOperation *>kv_buf_grow(&self.state.inbox, sizeof(LogOperation))
                if slot != NULL:
                    slot[0] = op[0]
                    pthread_cond_signal(&self.state.wake)
                pthread_mutex_unlock(&self.state.lock)
            if slot == NULL:
                raise MemoryError
        self.ticket = op.ticket
        return op.ticket

    def submit(self, int handle, uint64_t offset, data, size_t mark_bytes=0, bint here=False):
        """Queue `data`, except its last `mark_bytes`, for writing at `offset`. Return the ticket.

        `data` is not copied. It is held until completed() has reached the ticket.
        Blocking: with `here` and nothing in flight, the calling thread writes and fsyncs without
        the GIL, which saves a single record two wake-ups.
        Durability: when completed() >= ticket.
        """
        owner = memoryview(data)
        cdef Py_buffer *view = PyMemoryView_GET_BUFFER(owner)
        assert PyBuffer_IsContiguous(view, b"C")
        assert <size_t>view.len > mark_bytes, "nothing to write"
        assert mark_bytes <= HEADER_BYTES, "the tail is longer than a mark"
        cdef LogOperation op = LogOperation(
            ticket=0,
            fd=handle,
            p=<uint8_t *>view.buf,
            n=view.len - mark_bytes,
            mark_bytes=mark_bytes,
            offset=<int64_t>offset,
            src=NULL,
            dst=NULL,
        )
        return self._submit(&op, owner, here)

    def rename(self, str src, str dst, int folder):
        """Queue a rename and an fsync of `folder`, after all earlier writes. Return the ticket."""
        cdef bytes old = os.fsencode(src)
        cdef bytes new = os.fsencode(dst)
        cdef LogOperation op = LogOperation(
            ticket=0, fd=folder, p=NULL, n=0, mark_bytes=0, offset=0, src=old, dst=new
        )
        return self._submit(&op, (old, new), here=False)

    def fileno(self):
        """Return the eventfd that becomes readable when a ticket finishes or the writer fails."""
        return self.state.event_fd

    def completed(self):
        """Return the highest finished ticket. Also clear the eventfd and release old buffers."""
        cdef uint64_t count = 0
        pthread_mutex_lock(&self.state.lock)
        cdef bint was_woken = self.state.wakeups != self.wakeups_read
        pthread_mutex_unlock(&self.state.lock)
        # The counters save a system call when the eventfd has nothing to read.
        if was_woken and self.running:
            read(self.state.event_fd, &count, 8)
            self.wakeups_read += count
        cdef uint64_t done = self._done()
        while self.held and self.held[0][0] <= done:
            self.held.popleft()
        return done

    @property
    def error(self):
        """(errno, text) of the failure that stopped the writer, or None."""
        pthread_mutex_lock(&self.state.lock)
        cdef int error = self.state.failed
        pthread_mutex_unlock(&self.state.lock)
        return (error, f"{self.state.failed_in.decode()}: {os.strerror(error)}") if error else None

    def stalled_us(self):
        """Return the microseconds by which the current write is overdue, or 0.

        Each part has the time that the slowest disk would need for its bytes.
        """
        pthread_mutex_lock(&self.state.lock)
        cdef uint64_t done = self.state.done
        cdef uint64_t due_ns = self.state.due_ns
        pthread_mutex_unlock(&self.state.lock)
        for ticket, _, since in self.held:
            if ticket > done:
                return max(0, meter_now_ns() - max(since, due_ns)) // 1000
        return 0

    def close(self):
        """Finish the queued work and stop the thread. completed() and `error` remain usable.

        Blocking: waits for the remaining fsyncs.
        """
        if self.running:
            self._stop()
            self.held.clear()
            os.close(self.state.event_fd)
            self.state.event_fd = -1
