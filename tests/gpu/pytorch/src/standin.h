// The parts of the stand-in that several of its files share. See ../gpu_standin/__init__.py.
//
// An exported function declares only the leading parameters that it uses. The calling conventions allow that.

#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

// Defines a function that does nothing, and reports success.
#define SUCCEEDS(name) \
    int name(void) { return 0; }

// Defines a function that writes a constant through its first parameter.
#define RETURNS(name, type, value) \
    int name(type *result) {       \
        *result = (type)(value);   \
        return 0;                  \
    }

// Defines a function that writes a constant through its second parameter, for any handle.
#define RETURNS_FOR_HANDLE(name, type, value) \
    int name(void *handle, type *result) {    \
        *result = (type)(value);              \
        return 0;                             \
    }

enum {
    CUDA_VERSION = 13020,
    CUDA_OUT_OF_MEMORY = 2,
    CUDA_INITIALIZATION_ERROR = 3,
    CUDA_NO_DEVICE = 100,
    CUDA_INVALID_DEVICE = 101,
    CUDA_NOT_READY = 600,
    CUDA_ALREADY_REGISTERED = 712,
    CUDA_NOT_REGISTERED = 713,
};

// machine.c: the settings, and the machine's GPUs.

#define GPU_NAME "Stand-in H100"
enum { MAX_GPUS = 64, UUID_BYTES = 16 };

// Returns the number in an environment variable.
long setting(const char *name, long fallback);
int num_gpus(void);
size_t gpu_capacity_bytes(void);
// Whether a copy or a message of this size has values.
bool has_values(size_t num_bytes);
void write_uuid(int gpu, unsigned char *uuid);
void format_uuid(int gpu, char *text);
// Returns the GPU whose UUID starts with `length` characters of `text`, or -1.
int find_gpu(const char *text, size_t length);

// logs.c

// Appends one line, which `format` ends, to the file `name`.
__attribute__((format(printf, 2, 3))) void append_log(const char *name, const char *format, ...);
// Ends the process, for a problem after which it cannot continue.
_Noreturn void fail(const char *problem);

// devices.c: the GPUs that this process sees.

// The index of this thread's device among the visible ones, and among those of the machine.
int current_device(void);
int standin_current_gpu(void);
// Creates the context of the current device. Returns an error in a forked process, or without a device.
int use_context(void);
// Makes `error` the result of the next `cudaGetLastError`, and returns it.
int record_error(int error);

// memory.c

// Counts memory as used, without an address. Returns false if the GPU is full.
bool reserve_device_memory(size_t size);
void release_device_memory(size_t size);

// streams.c: the order of asynchronous work. Only NCCL's operations are asynchronous.

enum { MAX_COMMUNICATORS = 128 };

// For each communicator, a number of its operations.
typedef struct {
    long num_operations[MAX_COMMUNICATORS];
} Position;

// The handles up to `cudaStreamPerThread` name the default stream.
static inline bool is_default_stream(const void *stream) { return (uintptr_t)stream <= 2; }

// Queues an operation of a communicator on a stream. Returns the position that it must wait for.
Position begin_operation(void *stream, int communicator);
void end_operation(int communicator);
bool is_reached(const Position *position);
void standin_wait_for_stream(void *stream);

// races.c: the order that a real GPU would guarantee.

enum { MAX_STREAMS = 256, LABEL_BYTES = 160 };

// For each stream, a number of its accesses.
typedef struct {
    unsigned times[MAX_STREAMS];
} Clock;

// These return the accesses that are complete when the work that has been queued so far is.
Clock stream_clock(void *stream);
Clock device_clock(void);
// These put later work after the accesses of `clock`.
void order_stream_after(void *stream, const Clock *clock);
void order_thread_after(const Clock *clock);
void order_process_after(const Clock *clock);
// Returns this thread's latest kernel, with its line of Python.
const char *current_label(void);
// Logs a race if the access conflicts with one of another stream.
void record_access(void *stream, const char *start, size_t size, bool is_write, const char *label);
void record_copy(void *stream, const char *start, size_t size, bool is_write);

// The totals of this process, which `gpu_standin.counters` reads.
typedef struct {
    atomic_long launches;
    // The waits for a stream or the device, which include blocking copies, and those for an event.
    atomic_long waits;
    atomic_long event_waits;
    atomic_long bytes_to_host;
    atomic_long bytes_to_device;
    // The part of those two that was copied from or to memory that is not pinned.
    atomic_long pageable_bytes;
    atomic_long pinned_bytes;
    atomic_long contexts;
    atomic_long nccl_bytes;
    // A group counts as one call, whatever it contains.
    atomic_long nccl_calls;
    // The sends to other ranks and the receives from them, without those inside collectives, and their distinct GPUs.
    atomic_long nccl_transfers;
    atomic_long nccl_empty_transfers;
    atomic_long nccl_peers;
    // The device memory that the communicators have now.
    atomic_long nccl_buffer_bytes;
} Counters;

extern Counters standin_counters;
