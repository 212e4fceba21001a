// An NCCL for one rank of any number. It counts calls, and transfers nothing. Load it before the stand-in.

#include <stdlib.h>

enum { MAX_RANKS = 1 << 16 };

long num_calls, num_transfers, num_empty_transfers, num_peers;
static int depth;

typedef struct {
    int rank;
    int size;
    char is_peer[MAX_RANKS];
} Communicator;

typedef struct {
    char name[128];
} UniqueId;

int ncclCommInitRankConfig(Communicator **result, int size, UniqueId id, int rank) {
    *result = calloc(1, sizeof(Communicator));
    (*result)->rank = rank;
    (*result)->size = size;
    return 0;
}

int ncclSend(void *data, size_t count, int type, int peer, Communicator *communicator) {
    num_transfers++;
    num_empty_transfers += count == 0;
    num_peers += !communicator->is_peer[peer];
    communicator->is_peer[peer] = 1;
    return 0;
}

int ncclRecv(void *data, size_t count, int type, int peer, Communicator *communicator) {
    return ncclSend(data, count, type, peer, communicator);
}

int ncclAllReduce(void) {
    num_calls += depth == 0;
    return 0;
}

int ncclGroupStart(void) {
    depth++;
    return 0;
}

int ncclGroupEnd(void) {
    depth--;
    num_calls += depth == 0;
    return 0;
}

int ncclCommAbort(void) { return 0; }

int ncclCommCount(Communicator *communicator, int *count) {
    *count = communicator->size;
    return 0;
}

int ncclCommUserRank(Communicator *communicator, int *rank) {
    *rank = communicator->rank;
    return 0;
}

int ncclCommGetAsyncError(void *handle, int *status) {
    *status = 0;
    return 0;
}
