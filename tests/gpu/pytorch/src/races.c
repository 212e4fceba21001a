// Finds accesses to the same memory from two streams that no event and no wait of the host has put in order.
//
// Each stream, event and thread has a vector clock, so a race counts even if it did no harm. Memory is known by its
// address, so a block that the caching allocator reuses too early counts too.

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "standin.h"

enum { MAX_ACCESSES = 1 << 12, MAX_REPORTS = 1000 };

typedef struct {
    const char *start;
    const char *end;
    bool is_write;
    unsigned time;
    char label[LABEL_BYTES];
} Access;

typedef struct {
    void *handle;
    Clock clock;
    // A ring buffer of the latest accesses.
    Access *accesses;
    long num_accesses;
} History;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
// The first history is that of the default stream.
static History histories[MAX_STREAMS];
static int num_streams = 1;
static int num_reports;
// The work that all threads, and that this thread, know to be complete.
static Clock known_to_process;
static __thread Clock known_to_thread;
static __thread char own_label[LABEL_BYTES] = "no kernel";

static void merge(Clock *target, const Clock *source) {
    for (int index = 0; index < num_streams; index++) {
        if (target->times[index] < source->times[index]) {
            target->times[index] = source->times[index];
        }
    }
}

static History *find_history(void *stream) {
    if (is_default_stream(stream)) {
        return histories;
    }
    for (History *history = histories + 1; history < histories + num_streams; history++) {
        if (history->handle == stream) {
            return history;
        }
    }
    if (num_streams == MAX_STREAMS) {
        fail("the stand-in has too few streams");
    }
    histories[num_streams].handle = stream;
    return &histories[num_streams++];
}

// Returns the history of a stream, whose next work follows all that this thread has waited for.
static History *use_stream(void *stream) {
    History *history = find_history(stream);
    merge(&history->clock, &known_to_thread);
    merge(&history->clock, &known_to_process);
    return history;
}

Clock stream_clock(void *stream) {
    pthread_mutex_lock(&lock);
    Clock clock = use_stream(stream)->clock;
    pthread_mutex_unlock(&lock);
    return clock;
}

Clock device_clock(void) {
    Clock clock = {0};
    pthread_mutex_lock(&lock);
    for (int index = 0; index < num_streams; index++) {
        merge(&clock, &histories[index].clock);
    }
    pthread_mutex_unlock(&lock);
    return clock;
}

void order_stream_after(void *stream, const Clock *clock) {
    pthread_mutex_lock(&lock);
    merge(&use_stream(stream)->clock, clock);
    pthread_mutex_unlock(&lock);
}

void order_thread_after(const Clock *clock) {
    pthread_mutex_lock(&lock);
    merge(&known_to_thread, clock);
    pthread_mutex_unlock(&lock);
}

void order_process_after(const Clock *clock) {
    pthread_mutex_lock(&lock);
    merge(&known_to_process, clock);
    pthread_mutex_unlock(&lock);
}

void standin_set_label(const char *label) { snprintf(own_label, sizeof own_label, "%s", label); }

const char *current_label(void) { return own_label; }

// Returns the latest access in `history` that conflicts with `access`, and that happened after `known_time`.
static const Access *find_conflict(const History *history, unsigned known_time, const Access *access) {
    for (long age = 1; age <= history->num_accesses && age <= MAX_ACCESSES; age++) {
        const Access *earlier = &history->accesses[(history->num_accesses - age) % MAX_ACCESSES];
        if (earlier->time <= known_time) {
            break;
        }
        if ((access->is_write || earlier->is_write) && access->start < earlier->end && earlier->start < access->end) {
            return earlier;
        }
    }
    return NULL;
}

static const char *kind_of(const Access *access) { return access->is_write ? "write" : "read"; }

void record_access(void *stream, const char *start, size_t size, bool is_write, const char *label) {
    if (size == 0) {
        return;
    }
    pthread_mutex_lock(&lock);
    History *own = use_stream(stream);
    Access access = {start, start + size, is_write, ++own->clock.times[own - histories], ""};
    strncpy(access.label, label, LABEL_BYTES - 1);
    for (int index = 0; index < num_streams && num_reports < MAX_REPORTS; index++) {
        const Access *earlier = find_conflict(&histories[index], own->clock.times[index], &access);
        if (earlier) {
            append_log("races", "%s by %s | %s by %s\n", kind_of(earlier), earlier->label, kind_of(&access), label);
            num_reports++;
        }
    }
    if (!own->accesses) {
        own->accesses = calloc(MAX_ACCESSES, sizeof(Access));
    }
    own->accesses[own->num_accesses++ % MAX_ACCESSES] = access;
    pthread_mutex_unlock(&lock);
}

void standin_access(void *stream, const char *start, size_t size, bool is_write) {
    record_access(stream, start, size, is_write, own_label);
}

void record_copy(void *stream, const char *start, size_t size, bool is_write) {
    // Some of PyTorch's own kernels copy too, such as that of `item`. They set no label.
    bool is_labelled = strncmp(own_label, "copy_ ", strlen("copy_ ")) == 0;
    char label[LABEL_BYTES];
    snprintf(label, sizeof label, "%s%.140s", is_labelled ? "" : "a copy after ", own_label);
    record_access(stream, start, size, is_write, label);
}
