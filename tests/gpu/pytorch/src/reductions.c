// NCCL's reductions. Each rank receives the terms of all ranks, and adds them in the order of the ranks.

#include <stdint.h>
#include <stdlib.h>

#include "communicator.h"

// The values of `ncclRedOp_t`.
typedef enum { SUM, PRODUCT, MAXIMUM, MINIMUM, AVERAGE } ReduceOp;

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
    operation->name = stride ? "ncclReduceScatter" : "ncclAllReduce";
    operation->result = settings.target;
    operation->result_size = size;
    return launch(communicator, operation, stream);
}

int ncclAllReduce(void *source, void *target, size_t count, DataType type, ReduceOp op, Communicator *communicator,
                  void *stream) {
    return reduce(source, 0, (Reduction){target, count, type, op, communicator->size, NULL}, communicator, stream);
}

int ncclReduceScatter(void *source, void *target, size_t count, DataType type, ReduceOp op, Communicator *communicator,
                      void *stream) {
    return reduce(source, count, (Reduction){target, count, type, op, communicator->size, NULL}, communicator, stream);
}
