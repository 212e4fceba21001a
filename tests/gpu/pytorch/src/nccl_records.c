// Records each launch of NCCL: in the counters, in the race detector, and in the process's log of launches.
//
// A line of the log has the communicator's name, the parts of the launch, and a label. A part has the same name in
// every process that takes part in it: `collective#3`, or `0>1#7` for the seventh message from rank 0 to rank 1.

#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "communicator.h"

enum { MAX_PEERS = 1024 };

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
// The GPUs that this process has had a transfer with, in any communicator.
static Identity peers[MAX_PEERS];

static void count_peer(const Identity *identity) {
    pthread_mutex_lock(&lock);
    long index = 0;
    while (index < standin_counters.nccl_peers && !is_same_gpu(&peers[index], identity)) {
        index++;
    }
    if (index == standin_counters.nccl_peers && index < MAX_PEERS) {
        peers[standin_counters.nccl_peers++] = *identity;
    }
    pthread_mutex_unlock(&lock);
}

static void count_transfers(const Communicator *communicator, const Operation *operation) {
    for (int index = 0; index < operation->num_transfers; index++) {
        const Transfer *transfer = &operation->transfers[index];
        if (transfer->peer == communicator->rank) {
            continue;
        }
        standin_counters.nccl_transfers++;
        if (transfer->size == 0) {
            standin_counters.nccl_empty_transfers++;
        }
        count_peer(&communicator->identities[transfer->peer]);
    }
}

static void record_accesses(Communicator *communicator, const Operation *operation, void *stream, const char *label) {
    order_stream_after(stream, &communicator->clock);
    for (int index = 0; index < operation->num_transfers; index++) {
        const Transfer *transfer = &operation->transfers[index];
        // A reduction receives into memory of the stand-in.
        if (transfer->is_send || !operation->result) {
            record_access(stream, transfer->data, transfer->size, !transfer->is_send, label);
        }
    }
    record_access(stream, operation->result, operation->result_size, true, label);
    communicator->clock = stream_clock(stream);
}

static void write_parts(FILE *text, Communicator *communicator, const Operation *operation) {
    if (operation->is_collective) {
        fprintf(text, "collective#%ld", ++communicator->num_launched_collectives);
        return;
    }
    for (int index = 0; index < operation->num_transfers; index++) {
        const Transfer *transfer = &operation->transfers[index];
        int source = transfer->is_send ? communicator->rank : transfer->peer;
        int target = transfer->is_send ? transfer->peer : communicator->rank;
        long number = ++communicator->num_launched_transfers[transfer->peer][transfer->is_send];
        fprintf(text, "%s%d>%d#%ld", index ? "," : "", source, target, number);
    }
}

static void log_launch(Communicator *communicator, const Operation *operation, const char *label) {
    char *parts;
    size_t length;
    FILE *text = open_memstream(&parts, &length);
    write_parts(text, communicator, operation);
    fclose(text);
    char name[32];
    snprintf(name, sizeof name, "launches.%d", getpid());
    append_log(name, "%s %s %s\n", communicator->name, parts, label);
    free(parts);
}

void record_launch(Communicator *communicator, const Operation *operation, void *stream) {
    // Reading the caller's own line would need the GIL, which PyTorch has released.
    char label[LABEL_BYTES];
    snprintf(label, sizeof label, "%.20s after %.130s", operation->name, current_label());
    if (!operation->is_collective) {
        count_transfers(communicator, operation);
    }
    record_accesses(communicator, operation, stream, label);
    log_launch(communicator, operation, label);
}
