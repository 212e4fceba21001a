// NCCL's functions that create, split and end communicators.

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <unistd.h>

#include "communicator.h"

typedef struct {
    char name[UNIQUE_ID_BYTES];
} UniqueId;

// The start of `ncclConfig_t`. Later versions only add fields.
typedef struct {
    size_t size;
    unsigned magic;
    unsigned version;
    int blocking;
    int cluster_size;
    int min_ctas;
    int max_ctas;
    char unused[40];
    int channels_per_net_peer;
    char also_unused[12];
    int max_p2p_peers;
} Config;

int cudaSetDevice(int index);

RETURNS(ncclGetVersion, int, 23203)
SUCCEEDS(ncclCommRegister)
SUCCEEDS(ncclCommDeregister)
RETURNS_FOR_HANDLE(ncclCommCount, int, ((Communicator *)handle)->size)
RETURNS_FOR_HANDLE(ncclCommUserRank, int, ((Communicator *)handle)->rank)
RETURNS_FOR_HANDLE(ncclCommGetAsyncError, int, ((Communicator *)handle)->status)

const char *ncclGetErrorString(int error) {
    switch (error) {
    case NCCL_UNHANDLED_CUDA_ERROR:
        return "unhandled cuda error (run with NCCL_DEBUG=INFO for details)";
    case NCCL_INVALID_USAGE:
        return "invalid usage (duplicate GPU detected)";
    case NCCL_REMOTE_ERROR:
        return "remote process exited or there was a network error";
    default:
        return "a function or an argument that the stand-in lacks";
    }
}

int ncclGetUniqueId(UniqueId *id) {
    unsigned long number = 0;
    memset(id, 0, sizeof *id);
    if (getrandom(&number, sizeof number, 0) < 0) {
        return NCCL_INVALID_USAGE;
    }
    sprintf(id->name, "%lx", number);
    return 0;
}

// Environment variables override the configuration.
static Limits read_limits(const Config *config) {
    Config known = {.max_ctas = -1, .channels_per_net_peer = -1, .max_p2p_peers = -1};
    if (config) {
        memcpy(&known, config, config->size < sizeof known ? config->size : sizeof known);
    }
    return (Limits){
        .max_ctas = (int)setting("NCCL_MAX_CTAS", known.max_ctas),
        .channels_per_net_peer = (int)setting("NCCL_NCHANNELS_PER_NET_PEER", known.channels_per_net_peer),
        .max_p2p_peers = (int)setting("NCCL_P2P_MAX_PEERS", known.max_p2p_peers),
    };
}

int ncclCommInitRankConfig(Communicator **result, int size, UniqueId id, int rank, const Config *config) {
    use_context();
    *result = create_communicator(id.name, rank, size);
    (*result)->limits = read_limits(config);
    (*result)->is_blocking = !config || config->blocking != 0;
    if (!(*result)->is_blocking) {
        return NCCL_IN_PROGRESS;
    }
    while ((*result)->status == NCCL_IN_PROGRESS) {
        pause_briefly();
    }
    return (*result)->status;
}

int ncclCommInitRank(Communicator **result, int size, UniqueId id, int rank) {
    return ncclCommInitRankConfig(result, size, id, rank, NULL);
}

// Runs an operation of the stand-in itself, after those that have been queued so far.
static void run_and_wait(Communicator *communicator, Operation *operation) {
    Position stream = {0};
    pthread_mutex_lock(&communicator->lock);
    enqueue(communicator, operation, &stream);
    pthread_mutex_unlock(&communicator->lock);
    standin_wait_for_stream(&stream);
}

int ncclCommFinalize(Communicator *communicator) {
    run_and_wait(communicator, calloc(1, sizeof(Operation)));
    return 0;
}

int ncclCommDestroy(Communicator *communicator) {
    ncclCommFinalize(communicator);
    free_buffers(communicator);
    return 0;
}

int ncclCommRevoke(Communicator *communicator) {
    communicator->is_aborted = true;
    if (standin_faults.do_aborts_block) {
        for (;;) {
            pause();
        }
    }
    return 0;
}

int ncclCommAbort(Communicator *communicator) {
    ncclCommRevoke(communicator);
    free_buffers(communicator);
    // NCCL restores the calling thread's device, which creates a context there (`ncclGroupEndInternal`).
    cudaSetDevice(current_device());
    return 0;
}

// Unlike NCCL's, this call always blocks.
int ncclCommSplit(Communicator *parent, int color, int key, Communicator **result, const Config *config) {
    struct {
        int color;
        int key;
    } own = {color, key}, all[MAX_GPUS];
    run_and_wait(parent, exchange((char *)&own, 0, (char *)all, sizeof own, parent));
    int size = 0;
    int rank = 0;
    for (int peer = 0; peer < parent->size; peer++) {
        if (all[peer].color == color) {
            size++;
            rank += all[peer].key < key || (all[peer].key == key && peer < parent->rank);
        }
    }
    UniqueId id;
    snprintf(id.name, sizeof id.name, "%.90s-%d-%d", parent->name, parent->num_splits++, color);
    if (color < 0) {
        *result = NULL;
        return 0;
    }
    int status = ncclCommInitRank(result, size, id, rank);
    (*result)->limits = config ? read_limits(config) : parent->limits;
    return status;
}
