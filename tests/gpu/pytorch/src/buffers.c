// The device memory that a communicator takes outside PyTorch's allocator. It is counted, and never mapped.
//
// ../gpu_standin/nccl_memory.py has the same arithmetic for benchmarks, with its sources in NCCL.

#include "communicator.h"

enum {
    MIB = 1 << 20,
    // These are per channel. The peers on other machines share one pool in each direction.
    SEND_BYTES = 2 * MIB,
    RECEIVE_BYTES = 10 * MIB,
    NETWORK_POOL_BYTES = 2 * MIB,
    CHANNELS_ON_ONE_MACHINE = 24,
    CHANNELS_BETWEEN_MACHINES = 16,
    CHANNELS_PER_NVLINK_PEER = 36,
    CHANNELS_PER_NETWORK_PEER = 4,
    PEERS_PER_BATCH = 8,
};

static int minimum(int left, int right) { return left < right ? left : right; }

static int next_power_of_two(int number) {
    int power = 1;
    while (power < number) {
        power *= 2;
    }
    return power;
}

// Applies a limit of the configuration, which is negative if it is unset.
static int limited(int number, int limit) { return limit > 0 ? minimum(number, limit) : number; }

static bool spans_machines(const Communicator *communicator) {
    for (int peer = 0; peer < communicator->size; peer++) {
        if (!is_local(communicator, peer)) {
            return true;
        }
    }
    return false;
}

static int ring_channels(const Communicator *communicator) {
    int channels = spans_machines(communicator) ? CHANNELS_BETWEEN_MACHINES : CHANNELS_ON_ONE_MACHINE;
    return limited(channels, communicator->limits.max_ctas);
}

static int transfer_channels(const Communicator *communicator) {
    return next_power_of_two(ring_channels(communicator));
}

static int channels_per_peer(const Communicator *communicator) {
    const Limits *limits = &communicator->limits;
    int total = transfer_channels(communicator);
    if (!spans_machines(communicator)) {
        return minimum(total, next_power_of_two(CHANNELS_PER_NVLINK_PEER));
    }
    if (limits->channels_per_net_peer > 0) {
        return minimum(total, next_power_of_two(limits->channels_per_net_peer));
    }
    int num_batches = (limited(communicator->size, limits->max_p2p_peers) + PEERS_PER_BATCH - 1) / PEERS_PER_BATCH;
    int channels = CHANNELS_PER_NETWORK_PEER;
    while (channels > 1 && channels * num_batches > total) {
        channels /= 2;
    }
    return channels;
}

// Returns false if the GPU is full.
static bool allocate_once(Buffers *buffers, bool *is_allocated, size_t size) {
    if (*is_allocated) {
        return true;
    }
    if (!reserve_device_memory(size)) {
        return false;
    }
    *is_allocated = true;
    buffers->num_bytes += size;
    standin_counters.nccl_buffer_bytes += size;
    return true;
}

static bool allocate_for_transfer(Communicator *communicator, const Transfer *transfer) {
    Buffers *buffers = &communicator->buffers;
    if (transfer->peer == communicator->rank) {
        return true;
    }
    if (!is_local(communicator, transfer->peer)) {
        size_t size = (size_t)transfer_channels(communicator) * NETWORK_POOL_BYTES;
        return allocate_once(buffers, &buffers->has_network_pool[transfer->is_send], size);
    }
    size_t size = (size_t)channels_per_peer(communicator) * (transfer->is_send ? SEND_BYTES : RECEIVE_BYTES);
    return allocate_once(buffers, &buffers->has_connection[transfer->peer][transfer->is_send], size);
}

bool allocate_buffers(Communicator *communicator, const Operation *operation) {
    if (communicator->size == 1 || communicator->is_aborted) {
        return true;
    }
    if (operation->is_collective) {
        size_t size = (size_t)ring_channels(communicator) * (SEND_BYTES + RECEIVE_BYTES);
        return allocate_once(&communicator->buffers, &communicator->buffers.has_ring, size);
    }
    for (int index = 0; index < operation->num_transfers; index++) {
        if (!allocate_for_transfer(communicator, &operation->transfers[index])) {
            return false;
        }
    }
    return true;
}

void free_buffers(Communicator *communicator) {
    pthread_mutex_lock(&communicator->lock);
    release_device_memory(communicator->buffers.num_bytes);
    standin_counters.nccl_buffer_bytes -= communicator->buffers.num_bytes;
    communicator->buffers = (Buffers){0};
    pthread_mutex_unlock(&communicator->lock);
}
