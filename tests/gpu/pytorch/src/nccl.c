// NCCL's interface. A call only queues an operation on its stream.

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <unistd.h>

#include "communicator.h"

typedef struct {
    char name[UNIQUE_ID_BYTES];
} UniqueId;

// The start of `ncclConfig_t`.
typedef struct {
    size_t size;
    unsigned magic;
    unsigned version;
    int blocking;
} Config;

// Communicators

RETURNS(ncclGetVersion, int, 23203)
SUCCEEDS(ncclCommRegister)
SUCCEEDS(ncclCommDeregister)
RETURNS_FOR_HANDLE(ncclCommCount, int, ((Communicator *)handle)->size)
RETURNS_FOR_HANDLE(ncclCommUserRank, int, ((Communicator *)handle)->rank)
RETURNS_FOR_HANDLE(ncclCommGetAsyncError, int, ((Communicator *)handle)->status)

const char *ncclGetLastError(void) { return ""; }

const char *ncclGetErrorString(int error) {
    switch (error) {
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

int ncclCommInitRankConfig(Communicator **result, int size, UniqueId id, int rank, const Config *config) {
    use_context();
    *result = create_communicator(id.name, rank, size);
    if (config && config->blocking == 0) {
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

// Waits for the operations that have been queued so far.
static void drain(Communicator *communicator) {
    Position stream = {0};
    enqueue(communicator, calloc(1, sizeof(Operation)), &stream);
    standin_wait_for_stream(&stream);
}

int ncclCommFinalize(Communicator *communicator) {
    drain(communicator);
    return 0;
}

int ncclCommDestroy(Communicator *communicator) { return ncclCommFinalize(communicator); }

int ncclCommAbort(Communicator *communicator) {
    communicator->is_aborted = true;
    if (standin_faults.do_aborts_block) {
        for (;;) {
            pause();
        }
    }
    return 0;
}

int ncclCommRevoke(Communicator *communicator) { return ncclCommAbort(communicator); }

// Point-to-point transfers. Those of a group, which has one communicator and one stream, form one operation.

static __thread struct {
    int depth;
    Operation *operation;
    Communicator *communicator;
    void *stream;
} group;

int ncclGroupStart(void) {
    group.depth++;
    return 0;
}

int ncclGroupEnd(void) {
    group.depth--;
    if (group.depth == 0 && group.operation) {
        enqueue(group.communicator, group.operation, group.stream);
        group.operation = NULL;
    }
    return 0;
}

static int add_to_group(Communicator *communicator, Transfer transfer, void *stream) {
    if (group.operation && (group.communicator != communicator || group.stream != stream)) {
        return NCCL_INVALID_ARGUMENT;
    }
    ncclGroupStart();
    if (!group.operation) {
        group.operation = calloc(1, sizeof(Operation));
    }
    group.communicator = communicator;
    group.stream = stream;
    add_transfer(group.operation, transfer);
    return ncclGroupEnd();
}

int ncclSend(void *source, size_t count, DataType type, int peer, Communicator *communicator, void *stream) {
    return add_to_group(communicator, (Transfer){peer, true, source, count * ELEMENT_BYTES[type]}, stream);
}

int ncclRecv(void *target, size_t count, DataType type, int peer, Communicator *communicator, void *stream) {
    return add_to_group(communicator, (Transfer){peer, false, target, count * ELEMENT_BYTES[type]}, stream);
}

// Collectives

Operation *exchange(char *source, size_t stride, char *target, size_t size, const Communicator *communicator) {
    Operation *operation = calloc(1, sizeof(Operation));
    for (int peer = 0; peer < communicator->size; peer++) {
        add_transfer(operation, (Transfer){peer, true, source + peer * stride, size});
        add_transfer(operation, (Transfer){peer, false, target + peer * size, size});
    }
    return operation;
}

int ncclAllGather(void *source, void *target, size_t count, DataType type, Communicator *communicator, void *stream) {
    enqueue(communicator, exchange(source, 0, target, count * ELEMENT_BYTES[type], communicator), stream);
    return 0;
}

int ncclAlltoAll(void *source, void *target, size_t count, DataType type, Communicator *communicator, void *stream) {
    size_t size = count * ELEMENT_BYTES[type];
    enqueue(communicator, exchange(source, size, target, size, communicator), stream);
    return 0;
}

int ncclBroadcast(void *source, void *target, size_t count, DataType type, int root, Communicator *communicator,
                  void *stream) {
    size_t size = count * ELEMENT_BYTES[type];
    Operation *operation = calloc(1, sizeof(Operation));
    for (int peer = 0; peer < communicator->size && communicator->rank == root; peer++) {
        add_transfer(operation, (Transfer){peer, true, source, size});
    }
    add_transfer(operation, (Transfer){root, false, target, size});
    enqueue(communicator, operation, stream);
    return 0;
}

int ncclBcast(void *data, size_t count, DataType type, int root, Communicator *communicator, void *stream) {
    return ncclBroadcast(data, data, count, type, root, communicator, stream);
}

// Unlike NCCL's, this call always blocks.
int ncclCommSplit(Communicator *parent, int color, int key, Communicator **result) {
    struct {
        int color;
        int key;
    } own = {color, key}, all[MAX_GPUS];
    Position stream = {0};
    enqueue(parent, exchange((char *)&own, 0, (char *)all, sizeof own, parent), &stream);
    standin_wait_for_stream(&stream);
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
    *result = NULL;
    return color < 0 ? 0 : ncclCommInitRank(result, size, id, rank);
}
