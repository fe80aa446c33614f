/* Pretends that the kernel's pages have PAGE bytes. Load it with LD_PRELOAD.

   It reports that size, places mappings at its multiples, and refuses what such a kernel refuses.
   It does not reach libc's own calls, the page cache, or the counts of pages in /proc. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static uintptr_t round_up(uintptr_t n) { return (n + PAGE - 1) / PAGE * PAGE; }

static long refuse(void) {
  errno = EINVAL;
  return -1;
}

int getpagesize(void) { return PAGE; }

long sysconf(int name) {
  long (*real)(int) = dlsym(RTLD_NEXT, "sysconf");
  if (name == _SC_PHYS_PAGES) return real(name) * real(_SC_PAGESIZE) / PAGE;
  return name == _SC_PAGESIZE ? PAGE : real(name);
}

void *mmap(void *at, size_t size, int protection, int flags, int fd, off_t offset) {
  if (offset % PAGE || (flags & MAP_FIXED && (uintptr_t)at % PAGE)) return (void *)refuse();
  size = round_up(size);
  if (!(flags & MAP_FIXED)) {
    long room = syscall(SYS_mmap, 0L, size + PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0L);
    if (room == -1) return MAP_FAILED;
    at = (void *)round_up(room);
  }
  return (void *)syscall(SYS_mmap, at, size, protection, flags | MAP_FIXED, fd, offset);
}

void *mmap64(void *, size_t, int, int, int, off64_t) __attribute__((alias("mmap")));

static int on_pages(long call, void *at, size_t size, int argument) {
  return (uintptr_t)at % PAGE ? refuse() : syscall(call, at, round_up(size), argument);
}

int munmap(void *at, size_t size) { return on_pages(SYS_munmap, at, size, 0); }
int madvise(void *at, size_t size, int advice) { return on_pages(SYS_madvise, at, size, advice); }
int mprotect(void *at, size_t size, int mode) { return on_pages(SYS_mprotect, at, size, mode); }
int msync(void *at, size_t size, int flags) { return on_pages(SYS_msync, at, size, flags); }
