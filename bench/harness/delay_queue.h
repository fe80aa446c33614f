// A queue whose items leave in order, each after its delay. Times are monotonic seconds.

#include <err.h>
#include <math.h>
#include <poll.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>

struct item {
    struct item *next;
    double due;
    size_t size;
    char data[];
};

struct queue {
    struct item *first, *last;
};

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// Appends a copy of the data.
static void push(struct queue *queue, const void *data, size_t size, double delay_seconds) {
    struct item *item = malloc(sizeof *item + size);
    if (item == NULL)
        err(1, "malloc");
    *item = (struct item){.due = now() + delay_seconds, .size = size};
    memcpy(item->data, data, size);
    if (queue->first)
        queue->last->next = item;
    else
        queue->first = item;
    queue->last = item;
}

static void pop(struct queue *queue) {
    struct item *item = queue->first;
    queue->first = item->next;
    free(item);
}

static double next_due(const struct queue *queue) {
    return queue->first ? queue->first->due : INFINITY;
}

// By default, the kernel may add 50 microseconds to each wait.
static void use_exact_timers(void) {
    prctl(PR_SET_TIMERSLACK, 1);
}

static void poll_until(double due, struct pollfd *files, int count) {
    if (isinf(due)) {
        poll(files, count, -1);
        return;
    }
    double seconds = fmax(0, due - now());
    struct timespec timeout = {.tv_sec = seconds, .tv_nsec = fmod(seconds, 1) * 1e9};
    ppoll(files, count, &timeout, NULL);
}
