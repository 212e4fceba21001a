// Runs the operations of an NCCL communicator on a thread. Each message is a file in STANDIN_FOLDER.
//
// As with NCCL over NVLink, a dead peer causes no error. The operation waits until it is aborted, and leaves its
// output as it was. An aborted kernel still signals its peers (NCCL's device/prims_simple.h), so a peer on the same
// machine can complete its own operation with stale data.

#include "communicator.h"

#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { POLL_INTERVAL_US = 500 };

Faults standin_faults;

static atomic_int num_communicators;

void pause_briefly(void) { usleep(POLL_INTERVAL_US); }

static void format_path(char *path, const Communicator *communicator, int source, int target, long number) {
    snprintf(path, PATH_MAX, "%s/%s.%d.%d.%ld", getenv("STANDIN_FOLDER"), communicator->name, source, target, number);
}

static void send_message(Communicator *communicator, const Transfer *transfer) {
    char path[PATH_MAX];
    char partial[PATH_MAX + 8];
    format_path(path, communicator, communicator->rank, transfer->peer, communicator->num_sent[transfer->peer]++);
    snprintf(partial, sizeof partial, "%s.partial", path);
    FILE *file = fopen(partial, "w");
    if (!file) {
        fail("cannot write to STANDIN_FOLDER");
    }
    fwrite(&transfer->size, sizeof transfer->size, 1, file);
    if (has_values(transfer->size)) {
        fwrite(transfer->data, 1, transfer->size, file);
    }
    fclose(file);
    rename(partial, path);
    if (transfer->peer != communicator->rank) {
        standin_counters.nccl_bytes += transfer->size;
    }
}

// Returns false if the communicator is aborted first.
static bool receive_message(Communicator *communicator, const Transfer *transfer) {
    char path[PATH_MAX];
    format_path(path, communicator, transfer->peer, communicator->rank, communicator->num_received[transfer->peer]++);
    FILE *file;
    for (long attempt = 0; !(file = fopen(path, "r")); attempt++) {
        if (communicator->is_aborted) {
            return false;
        }
        usleep(attempt < 20 ? POLL_INTERVAL_US : 10 * POLL_INTERVAL_US);
    }
    size_t size = 0;
    if (fread(&size, sizeof size, 1, file) != 1 || size != transfer->size) {
        fail("a send and its receive have different sizes");
    }
    if (has_values(size) && fread(transfer->data, 1, size, file) != size) {
        fail("a message is truncated");
    }
    fclose(file);
    unlink(path);
    return true;
}

static bool run_transfers(Communicator *communicator, const Operation *operation) {
    const Transfer *end = operation->transfers + operation->num_transfers;
    for (const Transfer *transfer = operation->transfers; transfer < end; transfer++) {
        if (transfer->is_send) {
            send_message(communicator, transfer);
        }
    }
    for (const Transfer *transfer = operation->transfers; transfer < end; transfer++) {
        if (!transfer->is_send && !receive_message(communicator, transfer)) {
            return false;
        }
    }
    return true;
}

// Sends what the buffers hold, and receives nothing. Other machines get nothing, because NCCL's proxy has stopped.
static void run_aborted(Communicator *communicator, const Operation *operation) {
    // Instead of the partial sums that it has not received, a reduction passes on its stale buffer.
    void *stale = operation->result ? calloc(1, operation->result_size) : NULL;
    for (int index = 0; index < operation->num_transfers; index++) {
        Transfer transfer = operation->transfers[index];
        if (transfer.is_send && transfer.peer != communicator->rank && is_local(communicator, transfer.peer)) {
            transfer.data = stale ? stale : transfer.data;
            send_message(communicator, &transfer);
        }
    }
    free(stale);
}

static void run(Communicator *communicator, const Operation *operation) {
    while (!is_reached(&operation->start)) {
        pause_briefly();
    }
    if (standin_faults.is_link_broken) {
        communicator->status = NCCL_REMOTE_ERROR;
    }
    if (communicator->status) {
        while (!communicator->is_aborted) {
            pause_briefly();
        }
    } else if (communicator->is_aborted) {
        run_aborted(communicator, operation);
    } else if (run_transfers(communicator, operation) && operation->finish) {
        operation->finish(operation->argument);
    }
}

bool is_same_gpu(const Identity *left, const Identity *right) {
    return left->host == right->host && memcmp(left->uuid, right->uuid, UUID_BYTES) == 0;
}

bool is_local(const Communicator *communicator, int peer) {
    return communicator->identities[peer].host == communicator->identities[communicator->rank].host;
}

// Exchanges the identities of the GPUs, and refuses two ranks on one GPU, as NCCL does. Returns the status.
static int connect_peers(Communicator *communicator) {
    Identity *identities = communicator->identities;
    Identity own = identities[communicator->rank];
    Operation *operation = exchange((char *)&own, 0, (char *)identities, sizeof own, communicator);
    int status = run_transfers(communicator, operation) ? 0 : NCCL_REMOTE_ERROR;
    free_operation(operation);
    for (int peer = 0; peer < communicator->size && !status; peer++) {
        for (int other = 0; other < peer; other++) {
            if (is_same_gpu(&identities[peer], &identities[other])) {
                status = NCCL_INVALID_USAGE;
            }
        }
    }
    return status;
}

static Operation *dequeue(Communicator *communicator) {
    pthread_mutex_lock(&communicator->lock);
    while (!communicator->first) {
        pthread_cond_wait(&communicator->has_work, &communicator->lock);
    }
    Operation *operation = communicator->first;
    communicator->first = operation->next;
    pthread_mutex_unlock(&communicator->lock);
    return operation;
}

static void *serve(void *argument) {
    Communicator *communicator = argument;
    sigset_t signals;
    sigfillset(&signals);
    pthread_sigmask(SIG_BLOCK, &signals, NULL);
    communicator->status = connect_peers(communicator);
    for (;;) {
        Operation *operation = dequeue(communicator);
        run(communicator, operation);
        free_operation(operation);
        end_operation(communicator->number);
    }
    return NULL;
}

static Identity own_identity(void) {
    Identity identity = {.host = (unsigned long)setting("STANDIN_MACHINE", 0)};
    write_uuid(standin_current_gpu(), identity.uuid);
    // NCCL takes processes with different values of this variable for different hosts, whose GPUs are never the same.
    for (const char *name = getenv("NCCL_HOSTID"); name && *name; name++) {
        identity.host = 257 * identity.host + (unsigned char)*name;
    }
    return identity;
}

Communicator *create_communicator(const char *name, int rank, int size) {
    Communicator *communicator = calloc(1, sizeof(Communicator));
    snprintf(communicator->name, sizeof communicator->name, "%s", name);
    communicator->rank = rank;
    communicator->size = size;
    communicator->number = num_communicators++;
    communicator->status = NCCL_IN_PROGRESS;
    if (communicator->number >= MAX_COMMUNICATORS || size > MAX_GPUS) {
        fail("the stand-in has too few communicators or ranks");
    }
    communicator->identities[rank] = own_identity();
    pthread_mutex_init(&communicator->lock, NULL);
    pthread_cond_init(&communicator->has_work, NULL);
    pthread_t thread;
    pthread_create(&thread, NULL, serve, communicator);
    pthread_detach(thread);
    return communicator;
}

void add_transfer(Operation *operation, Transfer transfer) {
    operation->transfers = realloc(operation->transfers, (operation->num_transfers + 1) * sizeof(Transfer));
    operation->transfers[operation->num_transfers++] = transfer;
}

Operation *exchange(char *source, size_t stride, char *target, size_t size, const Communicator *communicator) {
    Operation *operation = calloc(1, sizeof(Operation));
    operation->is_collective = true;
    for (int peer = 0; peer < communicator->size; peer++) {
        add_transfer(operation, (Transfer){peer, true, source + peer * stride, size});
        add_transfer(operation, (Transfer){peer, false, target + peer * size, size});
    }
    return operation;
}

void free_operation(Operation *operation) {
    free(operation->transfers);
    free(operation->argument);
    free(operation);
}

void enqueue(Communicator *communicator, Operation *operation, void *stream) {
    operation->start = begin_operation(stream, communicator->number);
    if (communicator->first) {
        communicator->last->next = operation;
    } else {
        communicator->first = operation;
    }
    communicator->last = operation;
    pthread_cond_signal(&communicator->has_work);
}
