// NCCL's interface. A call only queues an operation on its stream. Reductions add in the order of the ranks.

#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <unistd.h>

#include "communicator.h"

// The values of `ncclDataType_t` and `ncclRedOp_t`.
typedef enum { INT8, UINT8, INT32, UINT32, INT64, UINT64, FLOAT16, FLOAT32, FLOAT64, BFLOAT16 } DataType;
typedef enum { SUM, PRODUCT, MAXIMUM, MINIMUM, AVERAGE } ReduceOp;

static const size_t ELEMENT_BYTES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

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

// Returns an operation that sends `source + peer * stride` to each peer, and receives into `target + peer * size`.
static Operation *exchange(char *source, size_t stride, char *target, size_t size, const Communicator *communicator) {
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

// Reductions

typedef struct {
    void *target;
    size_t count;
    DataType type;
    ReduceOp op;
    int num_ranks;
    // The elements of each rank in turn. They follow this struct in its allocation.
    char *terms;
} Reduction;

typedef union {
    float value;
    uint32_t bits;
} Float;

static double load(const void *values, size_t index, DataType type) {
    switch (type) {
    case BFLOAT16:
        return (Float){.bits = (uint32_t)((const uint16_t *)values)[index] << 16}.value;
    case FLOAT32:
        return ((const float *)values)[index];
    case FLOAT64:
        return ((const double *)values)[index];
    case INT64:
        return (double)((const int64_t *)values)[index];
    case INT32:
        return ((const int32_t *)values)[index];
    default:
        return ((const uint8_t *)values)[index];
    }
}

static void store(void *values, size_t index, DataType type, double value) {
    uint32_t bits = (Float){.value = (float)value}.bits;
    switch (type) {
    case BFLOAT16:
        // Ties round to even.
        ((uint16_t *)values)[index] = (uint16_t)((bits + 0x7fff + (bits >> 16 & 1)) >> 16);
        break;
    case FLOAT32:
        ((float *)values)[index] = (float)value;
        break;
    case FLOAT64:
        ((double *)values)[index] = value;
        break;
    case INT64:
        ((int64_t *)values)[index] = (int64_t)value;
        break;
    case INT32:
        ((int32_t *)values)[index] = (int32_t)value;
        break;
    default:
        ((uint8_t *)values)[index] = (uint8_t)value;
    }
}

static double combine(double left, double right, ReduceOp op) {
    switch (op) {
    case PRODUCT:
        return left * right;
    case MAXIMUM:
        return left > right ? left : right;
    case MINIMUM:
        return left < right ? left : right;
    default:
        return left + right;
    }
}

static void finish_reduction(void *argument) {
    const Reduction *reduction = argument;
    for (size_t index = 0; index < reduction->count; index++) {
        double total = load(reduction->terms, index, reduction->type);
        for (int peer = 1; peer < reduction->num_ranks; peer++) {
            total = combine(total, load(reduction->terms, peer * reduction->count + index, reduction->type),
                            reduction->op);
        }
        if (reduction->op == AVERAGE) {
            total /= reduction->num_ranks;
        }
        store(reduction->target, index, reduction->type, total);
    }
}

// Each peer reduces the elements from `source + peer * stride` on.
static int reduce(void *source, size_t stride, Reduction settings, Communicator *communicator, void *stream) {
    DataType type = settings.type;
    if (type == INT8 || type == UINT32 || type == UINT64 || type == FLOAT16 || type > BFLOAT16 ||
        settings.op > AVERAGE) {
        return NCCL_INVALID_ARGUMENT;
    }
    size_t size = settings.count * ELEMENT_BYTES[type];
    // Without values, the terms are never written, and so take no memory.
    Reduction *reduction = malloc(sizeof(Reduction) + communicator->size * size);
    *reduction = settings;
    reduction->terms = (char *)(reduction + 1);
    Operation *operation = exchange(source, stride * ELEMENT_BYTES[type], reduction->terms, size, communicator);
    operation->finish = has_values(size) ? finish_reduction : NULL;
    operation->argument = reduction;
    enqueue(communicator, operation, stream);
    return 0;
}

int ncclAllReduce(void *source, void *target, size_t count, DataType type, ReduceOp op, Communicator *communicator,
                  void *stream) {
    return reduce(source, 0, (Reduction){target, count, type, op, communicator->size, NULL}, communicator, stream);
}

int ncclReduceScatter(void *source, void *target, size_t count, DataType type, ReduceOp op, Communicator *communicator,
                      void *stream) {
    return reduce(source, count, (Reduction){target, count, type, op, communicator->size, NULL}, communicator, stream);
}
