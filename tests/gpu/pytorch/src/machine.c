// The simulated machine, as the environment describes it. Both libraries contain this file.

#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "standin.h"

long setting(const char *name, long fallback) {
    const char *text = getenv(name);
    return text ? atol(text) : fallback;
}

int num_gpus(void) { return (int)setting("STANDIN_GPUS", 8); }

size_t gpu_capacity_bytes(void) { return (size_t)setting("STANDIN_GPU_MIB", 81559) << 20; }

bool has_values(size_t num_bytes) { return num_bytes <= (size_t)setting("STANDIN_MAX_COMPUTED_BYTES", INT64_MAX); }

void write_uuid(int gpu, unsigned char *uuid) {
    long machine = setting("STANDIN_MACHINE", 0);
    memset(uuid, 0, UUID_BYTES);
    for (int index = 0; index < 4; index++) {
        uuid[index] = (unsigned char)(machine >> (24 - 8 * index));
    }
    uuid[UUID_BYTES - 1] = (unsigned char)(gpu + 1);
}

void format_uuid(int gpu, char *text) {
    unsigned char uuid[UUID_BYTES];
    write_uuid(gpu, uuid);
    text += sprintf(text, "GPU-");
    for (int index = 0; index < UUID_BYTES; index++) {
        bool starts_group = index == 4 || index == 6 || index == 8 || index == 10;
        text += sprintf(text, starts_group ? "-%02x" : "%02x", uuid[index]);
    }
}

int find_gpu(const char *text, size_t length) {
    for (int gpu = 0; gpu < num_gpus(); gpu++) {
        char uuid[64];
        format_uuid(gpu, uuid);
        if (strncmp(uuid, text, length) == 0) {
            return gpu;
        }
    }
    return -1;
}
