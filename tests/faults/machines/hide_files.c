/* Preloaded, this hides the paths that match one of the patterns in $HIDDEN_PATHS. With
   $HIDDEN_AS_EMPTY, they are /dev/null instead, as a container's masked paths are.
   strace can't do that for a path with a pid in it. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fnmatch.h>
#include <stdlib.h>
#include <string.h>
#include <sys/un.h>

static char *patterns[64];
static const char *substitute;

__attribute__((constructor)) static void read_variables(void) {
  char *rest = strdup(getenv("HIDDEN_PATHS"));
  for (int i = 0; rest; i++) patterns[i] = strsep(&rest, " ");
  substitute = getenv("HIDDEN_AS_EMPTY") ? "/dev/null" : "/proc/hidden";
}

static const char *redirect(const char *path) {
  for (char **pattern = patterns; *pattern; pattern++)
    if (fnmatch(*pattern, path, FNM_PATHNAME | FNM_LEADING_DIR) == 0) return substitute;
  return path;
}

/* Each of these takes a path and at most two more words, and returns one word. */
#define WRAP(name)                                             \
  long name(const char *path, long a, long b) {                \
    long (*real)(const char *, ...) = dlsym(RTLD_NEXT, #name); \
    return real(redirect(path), a, b);                         \
  }
WRAP(open)
WRAP(open64)
WRAP(__open_2)
WRAP(__open64_2)
WRAP(opendir)
WRAP(readlink)
WRAP(stat)
WRAP(stat64)
WRAP(lstat)
WRAP(lstat64)

/* A program that was built for glibc before 2.33, such as conda-forge's Python, calls these. */
int __xstat64(int version, const char *path, long status) { return stat64(path, status, 0); }
int __lxstat64(int version, const char *path, long status) { return lstat64(path, status, 0); }

/* A hidden path can't be a Unix socket, as on a Windows drive. */
int bind(int fd, const struct sockaddr_un *address, unsigned size) {
  int (*real)(int, const void *, unsigned) = dlsym(RTLD_NEXT, "bind");
  if (redirect(address->sun_path) != substitute) return real(fd, address, size);
  errno = EOPNOTSUPP;
  return -1;
}
