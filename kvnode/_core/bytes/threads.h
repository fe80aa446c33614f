/* pthread.h and signal.h, for an extension that runs on older systems than the one that built it.
 *
 * glibc 2.34 moved pthreads into libc and gave three functions a new symbol version without
 * changing them. Linking against the first version, which every glibc has, keeps wheels
 * portable. */
#ifndef KV_THREADS_H
#define KV_THREADS_H

#include <pthread.h>
#include <signal.h>

#if defined(__GLIBC__) && defined(__x86_64__)
#define KV_FIRST_GLIBC "GLIBC_2.2.5"
#elif defined(__GLIBC__) && defined(__aarch64__)
#define KV_FIRST_GLIBC "GLIBC_2.17"
#endif
#ifdef KV_FIRST_GLIBC
__asm__(".symver pthread_create,pthread_create@" KV_FIRST_GLIBC);
__asm__(".symver pthread_join,pthread_join@" KV_FIRST_GLIBC);
__asm__(".symver pthread_sigmask,pthread_sigmask@" KV_FIRST_GLIBC);
#endif

#endif
