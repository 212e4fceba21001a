// Device memory and pinned memory. Both are host memory, whose pages cost nothing until they are written.

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#include "standin.h"

// The values of `cudaMemoryType` and `cudaMemcpyKind`.
typedef enum { UNREGISTERED, PINNED, ON_DEVICE } MemoryType;
enum { HOST_TO_DEVICE = 1, DEVICE_TO_HOST = 2 };

enum { MAX_RANGES = 1 << 16 };

// An allocation or a registration. An unused entry has the size 0.
typedef struct {
    char *start;
    size_t size;
    MemoryType type;
    int device;
} Range;

typedef struct {
    MemoryType type;
    int device;
    void *device_pointer;
    void *host_pointer;
} PointerAttributes;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static Range ranges[MAX_RANGES];
static int num_ranges;
// Each process has the whole capacity to itself.
static atomic_size_t used_bytes;

static void *map(size_t size) {
    void *start = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    // A forked process cannot read real device memory either.
    madvise(start, size, MADV_DONTFORK);
    return start;
}

static int add_range(void *start, size_t size, MemoryType type) {
    pthread_mutex_lock(&lock);
    int index = 0;
    while (index < num_ranges && ranges[index].size) {
        index++;
    }
    if (index == MAX_RANGES) {
        abort();
    }
    ranges[index] = (Range){start, size, type, current_device()};
    if (index == num_ranges) {
        num_ranges++;
    }
    pthread_mutex_unlock(&lock);
    if (type == PINNED) {
        standin_counters.pinned_bytes += size;
    }
    return use_context();
}

// Returns the range that contains `address`, or one of size 0.
static Range find_range(const char *address, bool removes) {
    Range found = {0};
    pthread_mutex_lock(&lock);
    for (Range *range = ranges; range < ranges + num_ranges && !found.size; range++) {
        if (range->start <= address && address < range->start + range->size) {
            found = *range;
            range->size = removes ? 0 : range->size;
        }
    }
    pthread_mutex_unlock(&lock);
    return found;
}

bool reserve_device_memory(size_t size) {
    if (atomic_fetch_add(&used_bytes, size) + size <= gpu_capacity_bytes()) {
        return true;
    }
    used_bytes -= size;
    return false;
}

void release_device_memory(size_t size) { used_bytes -= size; }

int cudaMalloc(void **start, size_t size) {
    if (!reserve_device_memory(size)) {
        return record_error(CUDA_OUT_OF_MEMORY);
    }
    *start = map(size);
    return add_range(*start, size, ON_DEVICE);
}

// Managed memory, which holds the state of a paged optimizer, takes nothing from the device.
int cudaMallocManaged(void **start, size_t size) {
    *start = map(size);
    return use_context();
}

SUCCEEDS(cudaMemPrefetchAsync)

int cudaDeviceSynchronize(void);
int cudaStreamSynchronize(void *stream);

int cudaFree(void *start) {
    Range range = find_range(start, true);
    if (range.size) {
        cudaDeviceSynchronize();
        munmap(start, range.size);
        used_bytes -= range.size;
    }
    return use_context();
}

int cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes) {
    *total_bytes = gpu_capacity_bytes();
    *free_bytes = *total_bytes - used_bytes;
    return use_context();
}

// PyTorch's expandable segments reserve addresses, and map pieces of memory there. A piece's handle is its size.

RETURNS(cuMemGetAllocationGranularity, size_t, 2 << 20)

int cuMemAddressReserve(void **start, size_t size) {
    *start = map(size);
    return add_range(*start, size, ON_DEVICE);
}

int cuMemCreate(size_t *handle, size_t size) {
    *handle = size;
    return reserve_device_memory(size) ? 0 : CUDA_OUT_OF_MEMORY;
}

int cuMemRelease(size_t handle) {
    used_bytes -= handle;
    return 0;
}

int cudaHostAlloc(void **start, size_t size) {
    *start = map(size);
    return add_range(*start, size, PINNED);
}

int cudaHostRegister(void *start, size_t size) {
    if (find_range(start, false).size) {
        return record_error(CUDA_ALREADY_REGISTERED);
    }
    return add_range(start, size, PINNED);
}

// Returns the size of the range. The real calls wait for the device, so the addresses can be reused without a race.
static size_t unpin(void *start) {
    Range range = find_range(start, true);
    standin_counters.pinned_bytes -= range.size;
    Clock clock = device_clock();
    order_process_after(&clock);
    return range.size;
}

int cudaHostUnregister(void *start) { return unpin(start) ? 0 : record_error(CUDA_NOT_REGISTERED); }

int cudaFreeHost(void *start) {
    munmap(start, unpin(start));
    return 0;
}

int cudaPointerGetAttributes(PointerAttributes *attributes, void *address) {
    Range range = find_range(address, false);
    *attributes = (PointerAttributes){range.type, range.device, address, address};
    return 0;
}

// Records one side of a copy. Pageable memory cannot race, because the call returns only when it is done with that.
static void record_side(void *stream, const void *start, size_t size, bool is_write) {
    if (find_range(start, false).size) {
        record_copy(stream, start, size, is_write);
    } else {
        standin_counters.pageable_bytes += size;
    }
}

int cudaMemcpyAsync(void *target, const void *source, size_t size, int kind, void *stream) {
    standin_wait_for_stream(stream);
    record_side(stream, source, size, false);
    record_side(stream, target, size, true);
    if (kind == HOST_TO_DEVICE) {
        standin_counters.bytes_to_device += size;
    } else if (kind == DEVICE_TO_HOST) {
        standin_counters.bytes_to_host += size;
    } else {
        standin_counters.launches++;
    }
    if (has_values(size)) {
        memmove(target, source, size);
    } else if (kind == DEVICE_TO_HOST) {
        // The copy takes the same host memory as a real one.
        memset(target, 0, size);
    }
    return 0;
}

int cudaMemcpy(void *target, const void *source, size_t size, int kind) {
    cudaMemcpyAsync(target, source, size, kind, NULL);
    return cudaStreamSynchronize(NULL);
}

int cudaMemsetAsync(void *target, int value, size_t size, void *stream) {
    standin_wait_for_stream(stream);
    record_copy(stream, target, size, true);
    if (has_values(size)) {
        memset(target, value, size);
    }
    return 0;
}

int cudaMemset(void *target, int value, size_t size) { return cudaMemsetAsync(target, value, size, NULL); }
