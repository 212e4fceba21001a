// The queue of an NCCL communicator, which nccl.c fills and communicator.c works off.

#pragma once

#include <pthread.h>

#include "standin.h"

enum {
    NCCL_INVALID_ARGUMENT = 4,
    NCCL_INVALID_USAGE = 5,
    NCCL_REMOTE_ERROR = 6,
    NCCL_IN_PROGRESS = 7,
    UNIQUE_ID_BYTES = 128,
};

// The values of `ncclDataType_t`.
typedef enum { INT8, UINT8, INT32, UINT32, INT64, UINT64, FLOAT16, FLOAT32, FLOAT64, BFLOAT16 } DataType;

static const size_t ELEMENT_BYTES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

// One message to or from a peer.
typedef struct {
    int peer;
    bool is_send;
    void *data;
    size_t size;
} Transfer;

// All of an operation's sends start before its receives. Then `finish` runs, if it is set.
typedef struct Operation {
    Transfer *transfers;
    int num_transfers;
    void (*finish)(void *argument);
    // This is freed with the operation.
    void *argument;
    Position start;
    struct Operation *next;
} Operation;

typedef struct {
    char name[UNIQUE_ID_BYTES];
    int rank;
    int size;
    // Its index in a `Position`.
    int number;
    int num_splits;
    // The result of `ncclCommGetAsyncError`.
    atomic_int status;
    atomic_bool is_aborted;
    long num_sent[MAX_GPUS];
    long num_received[MAX_GPUS];
    unsigned char uuid[UUID_BYTES];
    pthread_mutex_t lock;
    pthread_cond_t has_work;
    Operation *first;
    Operation *last;
} Communicator;

// Starts a thread that connects to the peers, and then runs the queued operations in order.
Communicator *create_communicator(const char *name, int rank, int size);
void add_transfer(Operation *operation, Transfer transfer);
// Returns an operation that sends `source + peer * stride` to each peer, and receives into `target + peer * size`.
Operation *exchange(char *source, size_t stride, char *target, size_t size, const Communicator *communicator);
// Takes over an operation that was allocated with `calloc`.
void enqueue(Communicator *communicator, Operation *operation, void *stream);
void pause_briefly(void);

// The faults that `gpu_standin.faults` injects.
typedef struct {
    // Operations report a network error, and do not complete.
    atomic_int is_link_broken;
    // A call that queues an operation does not return.
    atomic_int do_calls_block;
    // An abort ends the operations, but does not return.
    atomic_int do_aborts_block;
} Faults;

extern Faults standin_faults;
