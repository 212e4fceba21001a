// The queue of an NCCL communicator, which nccl_calls.c fills and communicator.c works off.

#pragma once

#include <pthread.h>

#include "standin.h"

enum {
    NCCL_UNHANDLED_CUDA_ERROR = 1,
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
    // The NCCL function that has launched it.
    const char *name;
    // Whether all ranks take part, over a ring. Otherwise, its transfers are NCCL's own.
    bool is_collective;
    Transfer *transfers;
    int num_transfers;
    void (*finish)(void *argument);
    // This is freed with the operation.
    void *argument;
    // The memory that a reduction writes.
    void *result;
    size_t result_size;
    Position start;
    struct Operation *next;
} Operation;

// The GPU of a rank.
typedef struct {
    unsigned long host;
    unsigned char uuid[UUID_BYTES];
} Identity;

// The fields of `ncclConfig_t` that change a communicator's memory. Each is negative if it is unset.
typedef struct {
    int max_ctas;
    int channels_per_net_peer;
    int max_p2p_peers;
} Limits;

// The device memory of a communicator. The last index of each array is `is_send`.
typedef struct {
    size_t num_bytes;
    bool has_ring;
    bool has_connection[MAX_GPUS][2];
    bool has_network_pool[2];
} Buffers;

typedef struct {
    char name[UNIQUE_ID_BYTES];
    int rank;
    int size;
    bool is_blocking;
    Limits limits;
    // Its index in a `Position`.
    int number;
    int num_splits;
    // The result of `ncclCommGetAsyncError`.
    atomic_int status;
    atomic_bool is_aborted;
    long num_sent[MAX_GPUS];
    long num_received[MAX_GPUS];
    // Those of the peers are known once the communicator has connected.
    Identity identities[MAX_GPUS];
    // This guards the remaining fields.
    pthread_mutex_t lock;
    pthread_cond_t has_work;
    Operation *first;
    Operation *last;
    Buffers buffers;
    long num_launched_collectives;
    long num_launched_transfers[MAX_GPUS][2];
    // NCCL runs the operations of a communicator in order, even on different streams.
    Clock clock;
} Communicator;

// communicator.c

// Starts a thread that connects to the peers, and then runs the queued operations in order.
Communicator *create_communicator(const char *name, int rank, int size);
bool is_same_gpu(const Identity *left, const Identity *right);
// Whether a peer is on this machine.
bool is_local(const Communicator *communicator, int peer);
void add_transfer(Operation *operation, Transfer transfer);
// Returns a collective that sends `source + peer * stride` to each peer, and receives into `target + peer * size`.
Operation *exchange(char *source, size_t stride, char *target, size_t size, const Communicator *communicator);
void free_operation(Operation *operation);
// Takes over an operation that was allocated with `calloc`. The caller holds the communicator's lock.
void enqueue(Communicator *communicator, Operation *operation, void *stream);
void pause_briefly(void);

// nccl_calls.c

// Takes over the operation of a call, and returns the call's result.
int launch(Communicator *communicator, Operation *operation, void *stream);

// buffers.c and nccl_records.c

// Allocates what an operation uses for the first time. Returns false if the GPU is full. The caller holds the lock.
bool allocate_buffers(Communicator *communicator, const Operation *operation);
void free_buffers(Communicator *communicator);
// The caller holds the lock.
void record_launch(Communicator *communicator, const Operation *operation, void *stream);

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
