/* The signal handlers of stack_dumps.pyx, which has their invariants and the format of a dump.
 *
 * They are in C because they need sigsetjmp. They may have interrupted malloc, so they never
 * allocate. Neither does snprintf, for the formats that they use. */
#ifndef KV_STACK_DUMPS_H
#define KV_STACK_DUMPS_H

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <link.h>
#include <poll.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <ucontext.h>
#include <unistd.h>
#include <unwind.h>

enum {
  KV_DUMP_BYTES_MAX = 65536,
  KV_FRAMES_MAX = 100,
  KV_WORDS_MAX = 16,       /* of the reporter's command */
  KV_THREADS_MS = 500,     /* the longest wait for other threads */
  KV_DUMP_SECONDS = 3,     /* a crashed process then dies without a complete dump */
  KV_REPORTER_MS = 10000,
};

typedef struct {
  int sender, receiver;       /* the node's socket pair for dumps */
  int draft_read, draft_write; /* this process's pipe, in which a dump is put together */
  const char *title;
  double *requested_at;       /* shared by the node: see base/system/thread_activity.py */
  char *reporter[KV_WORDS_MAX + 1]; /* a command that ends with NULL; empty in a child */
} kv_dump_settings;

static kv_dump_settings kv_dumps;
static void (*kv_faulthandler)(int);
static atomic_flag kv_draft_in_use = ATOMIC_FLAG_INIT;
static atomic_int kv_awaited_threads, kv_guarded_thread, kv_crashed_thread, kv_fatal_signal;
static sigjmp_buf kv_after_fault;

static int kv_thread_id(void) { return syscall(SYS_gettid); }
static void kv_sleep_one_ms(void) { poll(NULL, 0, 1); }

/* --- the dump of one thread --- */

static void kv_print(const char *format, ...) {
  char line[1024];
  va_list values;
  va_start(values, format);
  vsnprintf(line, sizeof line, format, values);
  va_end(values);
  if (write(kv_dumps.draft_write, line, strlen(line)) < 0) return; /* the dump is cut short */
}

static void kv_send_draft(void) {
  static char dump[KV_DUMP_BYTES_MAX];
  ssize_t size = read(kv_dumps.draft_read, dump, sizeof dump);
  if (size > 0) send(kv_dumps.sender, dump, size, MSG_DONTWAIT | MSG_NOSIGNAL);
}

/* Prints a frame and returns 1 if its address is in this binary. */
static int kv_print_if_inside(struct dl_phdr_info *binary, size_t info_bytes, void *address) {
  uintptr_t offset = (uintptr_t)address - binary->dlpi_addr;
  for (int i = 0; i < binary->dlpi_phnum; i++) {
    const ElfW(Phdr) *segment = &binary->dlpi_phdr[i];
    if (segment->p_type == PT_LOAD && offset - segment->p_vaddr < segment->p_memsz) {
      kv_print("frame %lx %s\n", offset, *binary->dlpi_name ? binary->dlpi_name : "/proc/self/exe");
      return 1;
    }
  }
  return 0;
}

static _Unwind_Reason_Code kv_print_frame(struct _Unwind_Context *frame, void *counter) {
  int *printed = counter;
  int was_interrupted = 0;
  uintptr_t address = _Unwind_GetIPInfo(frame, &was_interrupted);
  if (!was_interrupted) {
    if (!*printed || !address) return _URC_NO_REASON; /* the handler itself, or the stack's end */
    address--; /* a return address may be the start of the next function */
  }
  /* An address outside all binaries is not printed, because it may be overwritten with data. */
  if (!dl_iterate_phdr(kv_print_if_inside, (void *)address)) kv_print("frame 0 unknown\n");
  return ++*printed < KV_FRAMES_MAX ? _URC_NO_REASON : _URC_END_OF_STACK;
}

static void kv_print_native_stack(void) {
  int printed = 0;
  _Unwind_Backtrace(kv_print_frame, &printed);
}

static void kv_print_python_stack(void) { kv_faulthandler(SIGUSR2); }

/* A stack may be corrupt or half built. A fault in `print_stack` ends only that call. */
static void kv_print_guarded(void (*print_stack)(void)) {
  if (sigsetjmp(kv_after_fault, 1) == 0) {
    kv_guarded_thread = kv_thread_id();
    print_stack();
  }
  kv_guarded_thread = 0;
}

static void kv_dump_this_thread(int number) {
  for (int ms = 0; atomic_flag_test_and_set(&kv_draft_in_use); ms++) {
    if (ms == KV_THREADS_MS) return;
    kv_sleep_one_ms();
  }
  kv_print("dump %s %d %d %d\n", kv_dumps.title, getpid(), kv_thread_id(), number);
  kv_print_guarded(kv_print_native_stack);
  kv_print_guarded(kv_print_python_stack);
  kv_send_draft();
  atomic_flag_clear(&kv_draft_in_use);
}

/* --- other threads, and the reporter --- */

static void kv_ask_other_threads(void) {
  _Alignas(struct dirent64) char entries[4096]; /* enough for 128 threads */
  int folder = open("/proc/self/task", O_RDONLY | O_CLOEXEC);
  if (folder < 0) return;
  long size = syscall(SYS_getdents64, folder, entries, sizeof entries);
  close(folder);
  kv_awaited_threads = 0;
  for (long at = 0; at < size;) {
    struct dirent64 *entry = (struct dirent64 *)(entries + at);
    at += entry->d_reclen;
    int thread = 0; /* atoi would need glibc 2.38, if it is compiled there */
    for (char *digit = entry->d_name; *digit >= '0'; digit++) thread = 10 * thread + *digit - '0';
    if (thread && thread != kv_thread_id() && syscall(SYS_tgkill, getpid(), thread, SIGUSR2) == 0)
      kv_awaited_threads++;
  }
}

static void kv_run_reporter(void) {
  pid_t pid = syscall(SYS_clone, SIGCHLD, 0, 0, 0, 0); /* fork() would take malloc's locks */
  if (pid < 0) return;
  if (pid == 0) {
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    dup2(kv_dumps.receiver, STDIN_FILENO);
    execv(kv_dumps.reporter[0], kv_dumps.reporter);
    _exit(1);
  }
  for (int ms = 0; ms < KV_REPORTER_MS; ms++) {
    if (waitpid(pid, NULL, WNOHANG) != 0) return;
    kv_sleep_one_ms();
  }
  kill(pid, SIGKILL);
}

/* --- handlers --- */

static struct sigaction kv_action(void (*handler)(int)) {
  struct sigaction action = {.sa_handler = handler,
                             .sa_flags = SA_ONSTACK | SA_RESTART | SA_NODEFER};
  sigfillset(&action.sa_mask);
  sigdelset(&action.sa_mask, SIGSEGV); /* for kv_print_guarded */
  sigdelset(&action.sa_mask, SIGBUS);
  return action;
}

static void kv_set_handler(int number, void (*handler)(int)) {
  struct sigaction action = kv_action(handler);
  sigaction(number, &action, NULL);
}

static void kv_unblock(int number) {
  sigset_t signals;
  sigemptyset(&signals);
  sigaddset(&signals, number);
  sigprocmask(SIG_UNBLOCK, &signals, NULL);
}

static void kv_die(int unused) {
  int number = kv_fatal_signal;
  kv_send_draft();
  signal(number, SIG_DFL);
  kv_unblock(number);
  raise(number);
  _exit(128 + number); /* the first process of a container can't kill itself */
}

static void kv_on_fatal_signal(int number) {
  int thread = kv_thread_id();
  if (thread == kv_guarded_thread) siglongjmp(kv_after_fault, 1);
  if (thread == kv_crashed_thread) kv_die(number);
  int no_thread = 0;
  if (!atomic_compare_exchange_strong(&kv_crashed_thread, &no_thread, thread)) {
    kv_dump_this_thread(number);
    for (;;) pause(); /* the thread that crashed first ends the process */
  }
  kv_fatal_signal = number;
  kv_set_handler(SIGALRM, kv_die);
  kv_unblock(SIGALRM);
  alarm(KV_DUMP_SECONDS);

  kv_dump_this_thread(number);
  if (number == SIGQUIT) {
    kv_ask_other_threads();
    for (int ms = 0; ms < KV_THREADS_MS && kv_awaited_threads > 0; ms++) kv_sleep_one_ms();
  }
  if (kv_dumps.reporter[0]) {
    alarm(KV_REPORTER_MS / 1000);
    kv_run_reporter();
  }
  kv_die(number);
}

/* No unwinder gets past a call through a bad pointer. So pretend that the call has failed. */
static void kv_on_segv(int number, siginfo_t *info, void *context) {
  mcontext_t *saved = &((ucontext_t *)context)->uc_mcontext;
#if defined(__x86_64__)
  if (saved->gregs[REG_RIP] == (greg_t)info->si_addr) {
    saved->gregs[REG_RIP] = *(greg_t *)saved->gregs[REG_RSP] - 1;
    saved->gregs[REG_RSP] += sizeof(greg_t);
  }
#elif defined(__aarch64__)
  if (saved->pc == (uintptr_t)info->si_addr) saved->pc = saved->regs[30] - 4; /* link register */
#endif
  kv_on_fatal_signal(number);
}

static void kv_note_request(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  *kv_dumps.requested_at = now.tv_sec + now.tv_nsec / 1e9;
}

static void kv_on_process_request(int number) {
  int saved = errno;
  kv_note_request();
  kv_dump_this_thread(number);
  kv_ask_other_threads();
  if (kv_dumps.reporter[0]) kv_run_reporter();
  errno = saved;
}

static void kv_on_thread_request(int unused) {
  int saved = errno;
  kv_note_request();
  kv_dump_this_thread(kv_fatal_signal == SIGQUIT ? SIGQUIT : SIGUSR1);
  kv_awaited_threads--;
  errno = saved;
}

/* faulthandler must be registered for SIGUSR2. Its handler is the only public way to print a Python
 * stack without the GIL, so it is taken over from there. */
static void kv_install_handlers(void) {
  static const int fatal[] = {SIGBUS, SIGABRT, SIGILL, SIGFPE, SIGTRAP, SIGQUIT};
  struct sigaction registered;
  sigaction(SIGUSR2, NULL, &registered);
  kv_faulthandler = registered.sa_handler;
  kv_set_handler(SIGUSR2, kv_on_thread_request);
  kv_set_handler(SIGUSR1, kv_on_process_request);
  for (size_t i = 0; i < sizeof fatal / sizeof *fatal; i++)
    kv_set_handler(fatal[i], kv_on_fatal_signal);
  struct sigaction on_segv = kv_action(NULL);
  on_segv.sa_sigaction = kv_on_segv;
  on_segv.sa_flags |= SA_SIGINFO;
  sigaction(SIGSEGV, &on_segv, NULL);
}

#endif
