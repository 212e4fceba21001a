// NCCL's reductions. Each rank receives the terms of all ranks, and adds them in the order of the ranks.

#include <stdint.h>
#include <stdlib.h>

#include "communicator.h"

// The values of `ncclRedOp_t`. Those from `FIRST_PREMULTIPLIED_SUM` on are created by the program.
typedef enum { SUM, PRODUCT, MAXIMUM, MINIMUM, AVERAGE, FIRST_PREMULTIPLIED_SUM } ReduceOp;

enum { MAX_PREMULTIPLIED_SUMS = 64, SCALAR_ON_HOST = 1 };

static struct {
    atomic_bool is_used;
    double factor;
} premultiplied_sums[MAX_PREMULTIPLIED_SUMS];

typedef struct {
    void *target;
    size_t count;
    DataType type;
    ReduceOp op;
    int num_ranks;
    // The factor of each term, which is 1 except in a pre-multiplied sum.
    double factor;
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
    // Each product is rounded to the type of the elements, as in NCCL.
    for (size_t index = 0; reduction->factor != 1 && index < reduction->num_ranks * reduction->count; index++) {
        double product = reduction->factor * load(reduction->terms, index, reduction->type);
        store(reduction->terms, index, reduction->type, product);
    }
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

static bool is_supported(DataType type) {
    return type != INT8 && type != UINT32 && type != UINT64 && type != FLOAT16 && type <= BFLOAT16;
}

// FSDP uses this after `set_gradient_divide_factor`. Unlike in NCCL, all ranks must pass the same factor, on the host.
int ncclRedOpCreatePreMulSum(ReduceOp *op, void *scalar, DataType type, int residence) {
    if (!is_supported(type) || residence != SCALAR_ON_HOST) {
        return NCCL_INVALID_ARGUMENT;
    }
    for (int index = 0; index < MAX_PREMULTIPLIED_SUMS; index++) {
        if (!atomic_exchange(&premultiplied_sums[index].is_used, true)) {
            premultiplied_sums[index].factor = load(scalar, 0, type);
            *op = FIRST_PREMULTIPLIED_SUM + index;
            return 0;
        }
    }
    fail("the stand-in has too few pre-multiplied sums");
}

static bool is_premultiplied_sum(ReduceOp op) {
    return op >= FIRST_PREMULTIPLIED_SUM && op < FIRST_PREMULTIPLIED_SUM + MAX_PREMULTIPLIED_SUMS &&
           premultiplied_sums[op - FIRST_PREMULTIPLIED_SUM].is_used;
}

int ncclRedOpDestroy(ReduceOp op) {
    if (!is_premultiplied_sum(op)) {
        return NCCL_INVALID_ARGUMENT;
    }
    premultiplied_sums[op - FIRST_PREMULTIPLIED_SUM].is_used = false;
    return 0;
}

// Each peer reduces the elements from `source + peer * stride` on.
static int reduce(void *source, size_t stride, Reduction settings, Communicator *communicator, void *stream) {
    DataType type = settings.type;
    if (is_premultiplied_sum(settings.op)) {
        // The program may destroy the operator before the reduction runs.
        settings.factor = premultiplied_sums[settings.op - FIRST_PREMULTIPLIED_SUM].factor;
        settings.op = SUM;
    }
    if (!is_supported(type) || settings.op > AVERAGE) {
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
    return reduce(source, 0, (Reduction){target, count, type, op, communicator->size, 1, NULL}, communicator, stream);
}

int ncclReduceScatter(void *source, void *target, size_t count, DataType type, ReduceOp op, Communicator *communicator,
                      void *stream) {
    Reduction settings = {target, count, type, op, communicator->size, 1, NULL};
    return reduce(source, count, settings, communicator, stream);
}
