// An NCCL for one rank of any number. It counts calls, and transfers nothing. Load it before the stand-in.

#include <stddef.h>

enum { MAX_RANKS = 1 << 16 };

long num_calls, num_transfers, num_empty_transfers, num_peers;
static int own_rank, num_ranks, depth;
static char is_peer[MAX_RANKS];

typedef struct {
    char name[128];
} UniqueId;

int ncclCommInitRankConfig(void **result, int size, UniqueId id, int rank) {
    *result = is_peer;
    num_ranks = size;
    own_rank = rank;
    return 0;
}

static int count_transfer(size_t count, int peer) {
    num_transfers++;
    num_empty_transfers += count == 0;
    num_peers += !is_peer[peer];
    is_peer[peer] = 1;
    return 0;
}

int ncclSend(void *data, size_t count, int type, int peer) { return count_transfer(count, peer); }
int ncclRecv(void *data, size_t count, int type, int peer) { return count_transfer(count, peer); }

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

int ncclCommCount(void *handle, int *count) {
    *count = num_ranks;
    return 0;
}

int ncclCommUserRank(void *handle, int *rank) {
    *rank = own_rank;
    return 0;
}

int ncclCommGetAsyncError(void *handle, int *status) {
    *status = 0;
    return 0;
}
