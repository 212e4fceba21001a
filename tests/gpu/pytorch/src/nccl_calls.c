// NCCL's groups, transfers and collectives. A call only queues an operation on its stream.

#include <stdlib.h>

#include "communicator.h"

// The transfers of a group, which have one communicator and one stream, form one operation.

static __thread struct {
    int depth;
    bool has_launched;
    Operation *operation;
    Communicator *communicator;
    void *stream;
} group;

static const char *_Atomic last_error = "";

const char *ncclGetLastError(void) { return last_error; }

static int report_full_gpu(Communicator *communicator) {
    last_error = "Cuda failure 2 'out of memory'";
    if (communicator->is_blocking) {
        return NCCL_UNHANDLED_CUDA_ERROR;
    }
    communicator->status = NCCL_UNHANDLED_CUDA_ERROR;
    return NCCL_IN_PROGRESS;
}

int launch(Communicator *communicator, Operation *operation, void *stream) {
    while (standin_faults.do_calls_block || communicator->status == NCCL_IN_PROGRESS) {
        pause_briefly();
    }
    if (!group.has_launched) {
        standin_counters.nccl_calls++;
    }
    group.has_launched = group.depth > 0;
    pthread_mutex_lock(&communicator->lock);
    bool has_buffers = allocate_buffers(communicator, operation);
    if (has_buffers) {
        record_launch(communicator, operation, stream);
        enqueue(communicator, operation, stream);
    } else {
        free_operation(operation);
    }
    pthread_mutex_unlock(&communicator->lock);
    return has_buffers ? 0 : report_full_gpu(communicator);
}

int ncclGroupStart(void) {
    group.depth++;
    return 0;
}

int ncclGroupEnd(void) {
    group.depth--;
    if (group.depth > 0) {
        return 0;
    }
    int result = group.operation ? launch(group.communicator, group.operation, group.stream) : 0;
    group.operation = NULL;
    group.has_launched = false;
    return result;
}

static int add_to_group(Communicator *communicator, Transfer transfer, void *stream) {
    if (group.operation && (group.communicator != communicator || group.stream != stream)) {
        return NCCL_INVALID_ARGUMENT;
    }
    ncclGroupStart();
    if (!group.operation) {
        group.operation = calloc(1, sizeof(Operation));
        group.operation->name = "ncclGroupEnd";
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

int ncclAllGather(void *source, void *target, size_t count, DataType type, Communicator *communicator, void *stream) {
    Operation *operation = exchange(source, 0, target, count * ELEMENT_BYTES[type], communicator);
    operation->name = __func__;
    return launch(communicator, operation, stream);
}

int ncclAlltoAll(void *source, void *target, size_t count, DataType type, Communicator *communicator, void *stream) {
    size_t size = count * ELEMENT_BYTES[type];
    Operation *operation = exchange(source, size, target, size, communicator);
    operation->name = __func__;
    // NCCL turns this call into sends and receives.
    operation->is_collective = false;
    return launch(communicator, operation, stream);
}

int ncclBroadcast(void *source, void *target, size_t count, DataType type, int root, Communicator *communicator,
                  void *stream) {
    size_t size = count * ELEMENT_BYTES[type];
    Operation *operation = calloc(1, sizeof(Operation));
    operation->name = __func__;
    operation->is_collective = true;
    for (int peer = 0; peer < communicator->size && communicator->rank == root; peer++) {
        add_transfer(operation, (Transfer){peer, true, source, size});
    }
    add_transfer(operation, (Transfer){root, false, target, size});
    return launch(communicator, operation, stream);
}

int ncclBcast(void *data, size_t count, DataType type, int root, Communicator *communicator, void *stream) {
    return ncclBroadcast(data, data, count, type, root, communicator, stream);
}
