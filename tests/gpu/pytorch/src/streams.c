// Streams and events. Kernels and copies run at once, after the NCCL operations that precede them on their stream.
//
// NCCL's operations run on other threads, so a program that forgets to wait for one can read stale values.

#include <pthread.h>
#include <stdlib.h>
#include <time.h>

#include "standin.h"

// A stream's handle points to its position.
typedef struct {
    Position position;
    int priority;
} Stream;

typedef struct {
    Position position;
    Clock clock;
    double time_ms;
} Event;

Counters standin_counters;
// While this is 0, Python's kernels skip `standin_wait_for_stream`.
atomic_long standin_num_pending_operations;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t has_advanced = PTHREAD_COND_INITIALIZER;
static Position default_stream;
static Position queued;
static Position completed;

static Position *position_of(void *stream) { return is_default_stream(stream) ? &default_stream : stream; }

static Position read_position(const Position *position) {
    pthread_mutex_lock(&lock);
    Position copy = *position;
    pthread_mutex_unlock(&lock);
    return copy;
}

static bool is_completed(const Position *position) {
    for (int index = 0; index < MAX_COMMUNICATORS; index++) {
        if (completed.num_operations[index] < position->num_operations[index]) {
            return false;
        }
    }
    return true;
}

static void wait_for(const Position *position) {
    pthread_mutex_lock(&lock);
    Position target = *position;
    while (!is_completed(&target)) {
        pthread_cond_wait(&has_advanced, &lock);
    }
    pthread_mutex_unlock(&lock);
}

bool is_reached(const Position *position) {
    pthread_mutex_lock(&lock);
    bool result = is_completed(position);
    pthread_mutex_unlock(&lock);
    return result;
}

Position begin_operation(void *stream, int communicator) {
    pthread_mutex_lock(&lock);
    Position *position = position_of(stream);
    Position before = *position;
    position->num_operations[communicator] = ++queued.num_operations[communicator];
    standin_num_pending_operations++;
    pthread_mutex_unlock(&lock);
    return before;
}

void end_operation(int communicator) {
    pthread_mutex_lock(&lock);
    completed.num_operations[communicator]++;
    standin_num_pending_operations--;
    pthread_cond_broadcast(&has_advanced);
    pthread_mutex_unlock(&lock);
}

void standin_wait_for_stream(void *stream) { wait_for(position_of(stream)); }

int cudaStreamCreateWithPriority(Stream **stream, unsigned flags, int priority) {
    *stream = calloc(1, sizeof(Stream));
    (*stream)->priority = priority;
    return 0;
}

int cudaStreamCreateWithFlags(Stream **stream, unsigned flags) {
    return cudaStreamCreateWithPriority(stream, flags, 0);
}

int cudaStreamGetPriority(const Stream *stream, int *priority) {
    *priority = is_default_stream(stream) ? 0 : stream->priority;
    return 0;
}

int cudaStreamSynchronize(void *stream) {
    standin_counters.waits++;
    Clock clock = stream_clock(stream);
    standin_wait_for_stream(stream);
    // A thread that waits for a whole stream usually tells the others, in a way that is not seen here.
    order_process_after(&clock);
    return 0;
}

int cudaDeviceSynchronize(void) {
    standin_counters.waits++;
    Clock clock = device_clock();
    wait_for(&queued);
    order_process_after(&clock);
    return 0;
}

static int query(const Position *position, const Clock *clock) {
    if (!is_reached(position)) {
        return CUDA_NOT_READY;
    }
    // PyTorch acts on one thread's poll in all threads. Its allocators reuse the block, and `Work.wait` skips the event
    // of an operation that the watchdog has seen complete.
    order_process_after(clock);
    return 0;
}

int cudaStreamQuery(void *stream) {
    Clock clock = stream_clock(stream);
    return query(position_of(stream), &clock);
}

int cudaStreamWaitEvent(void *stream, const Event *event) {
    order_stream_after(stream, &event->clock);
    pthread_mutex_lock(&lock);
    long *own = position_of(stream)->num_operations;
    for (int index = 0; index < MAX_COMMUNICATORS; index++) {
        if (own[index] < event->position.num_operations[index]) {
            own[index] = event->position.num_operations[index];
        }
    }
    pthread_mutex_unlock(&lock);
    return 0;
}

int cudaLaunchHostFunc(void *stream, void (*function)(void *), void *argument) {
    standin_wait_for_stream(stream);
    function(argument);
    return 0;
}

int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
    *least = 0;
    *greatest = -5;
    return 0;
}

SUCCEEDS(cudaStreamDestroy)
SUCCEEDS(cudaThreadExchangeStreamCaptureMode)
RETURNS_FOR_HANDLE(cudaStreamIsCapturing, int, 0)
RETURNS_FOR_HANDLE(cudaStreamGetCaptureInfo, int, 0)

int cudaEventCreate(Event **event) {
    *event = calloc(1, sizeof(Event));
    return 0;
}

int cudaEventCreateWithFlags(Event **event) { return cudaEventCreate(event); }

int cudaEventDestroy(Event *event) {
    free(event);
    return 0;
}

int cudaEventRecord(Event *event, void *stream) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    event->time_ms = (double)now.tv_sec * 1e3 + (double)now.tv_nsec / 1e6;
    event->clock = stream_clock(stream);
    event->position = read_position(position_of(stream));
    return 0;
}

int cudaEventRecordWithFlags(Event *event, void *stream) { return cudaEventRecord(event, stream); }

int cudaEventQuery(const Event *event) { return query(&event->position, &event->clock); }

int cudaEventSynchronize(const Event *event) {
    standin_counters.event_waits++;
    Clock clock = event->clock;
    wait_for(&event->position);
    order_thread_after(&clock);
    return 0;
}

int cudaEventElapsedTime(float *elapsed_ms, const Event *start, const Event *end) {
    *elapsed_ms = (float)(end->time_ms - start->time_ms);
    return 0;
}
