// The devices of the CUDA runtime and driver: their selection, their properties and their errors.

#include <ctype.h>
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "standin.h"

static pid_t initializing_process;
static int visible_gpus[MAX_GPUS];
static int num_visible;
static atomic_bool has_context[MAX_GPUS];
static __thread int device;
static __thread int last_error;

// Applies CUDA_VISIBLE_DEVICES. The list ends at its first invalid entry.
static void find_visible_gpus(void) {
    const char *text = getenv("CUDA_VISIBLE_DEVICES");
    if (!text) {
        for (; num_visible < num_gpus(); num_visible++) {
            visible_gpus[num_visible] = num_visible;
        }
        return;
    }
    while (*text && num_visible < MAX_GPUS) {
        size_t length = strcspn(text, ",");
        int gpu = isdigit(*text) ? atoi(text) : find_gpu(text, length);
        if (length == 0 || gpu < 0 || gpu >= num_gpus()) {
            return;
        }
        visible_gpus[num_visible++] = gpu;
        text += text[length] ? length + 1 : length;
    }
}

// Like the real driver, this reads the variable once, and fails in a process that is forked afterwards.
static int initialize(void) {
    if (!initializing_process) {
        find_visible_gpus();
        initializing_process = getpid();
    }
    if (initializing_process != getpid()) {
        return CUDA_INITIALIZATION_ERROR;
    }
    return num_visible ? 0 : CUDA_NO_DEVICE;
}

int use_context(void) {
    int error = initialize();
    if (!error && !atomic_exchange(&has_context[device], true) && ++standin_counters.contexts > 1) {
        append_log("contexts", "process %d added cuda:%d after %s\n", getpid(), device, current_label());
    }
    return error;
}

int current_device(void) { return device; }

int standin_current_gpu(void) { return initialize() ? -1 : visible_gpus[device]; }

int cudaGetDeviceCount(int *count) {
    int error = initialize();
    *count = num_visible;
    return error;
}

int cudaGetDevice(int *index) {
    *index = device;
    return initialize();
}

int cudaSetDevice(int index) {
    int error = initialize();
    if (error || index >= num_visible) {
        return record_error(error ? error : CUDA_INVALID_DEVICE);
    }
    device = index;
    return use_context();
}

int cuDeviceGet(int *handle, int index) {
    *handle = index;
    return 0;
}

int cuDevicePrimaryCtxGetState(int index, unsigned *flags, int *is_active) {
    *flags = 0;
    *is_active = has_context[index];
    return 0;
}

SUCCEEDS(cuInit)
SUCCEEDS(cuCtxSetCurrent)
SUCCEEDS(cudaDeviceEnablePeerAccess)
RETURNS(cuCtxGetCurrent, long, 1)
RETURNS(cuDevicePrimaryCtxRetain, long, 1)
RETURNS(cuDeviceGetAttribute, int, 0)
RETURNS(cudaDeviceCanAccessPeer, int, 1)
RETURNS(cuDriverGetVersion, int, CUDA_VERSION)
RETURNS(cudaDriverGetVersion, int, CUDA_VERSION)
RETURNS(cudaRuntimeGetVersion, int, CUDA_VERSION)

static int succeed(void) { return 0; }

// PyTorch looks up the driver's functions by name. Those that the stand-in lacks do nothing.
int cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned version, long flags, int *status) {
    *function = dlsym(dlopen("libcuda.so.1", RTLD_NOW), name);
    if (!*function) {
        *function = (void *)succeed;
    }
    if (status) {
        *status = 0;
    }
    return 0;
}

// The properties of an H100, with their offsets in CUDA 13's `cudaDeviceProp` and their `cudaDeviceAttr`.
static const struct {
    int offset;
    int attribute;
    int value;
} PROPERTIES[] = {
    {296, 8, 49152},      // sharedMemPerBlock
    {304, 12, 65536},     // regsPerBlock
    {308, 10, 32},        // warpSize
    {320, 1, 1024},       // maxThreadsPerBlock
    {324, 2, 1024},       // maxThreadsDim[0]
    {328, 3, 1024},       // maxThreadsDim[1]
    {332, 4, 64},         // maxThreadsDim[2]
    {336, 5, INT32_MAX},  // maxGridSize[0]
    {340, 6, 65535},      // maxGridSize[1]
    {344, 7, 65535},      // maxGridSize[2]
    {360, 75, 9},         // major
    {364, 76, 0},         // minor
    {384, 16, 132},       // multiProcessorCount
    {588, 41, 1},         // unifiedAddressing
    {596, 38, 52428800},  // l2CacheSize
    {604, 39, 2048},      // maxThreadsPerMultiProcessor
    {624, 81, 233472},    // sharedMemPerMultiprocessor
    {632, 82, 65536},     // regsPerMultiprocessor
    {672, 97, 232448},    // sharedMemPerBlockOptin
    {688, 106, 32},       // maxBlocksPerMultiProcessor
};

enum {
    NUM_PROPERTIES = sizeof PROPERTIES / sizeof *PROPERTIES,
    UUID_OFFSET = 256,
    TOTAL_MEMORY_OFFSET = 288,
    PROPERTIES_BYTES = 1008,
};

int cudaGetDeviceProperties(char *properties, int index) {
    int error = initialize();
    size_t capacity = gpu_capacity_bytes();
    memset(properties, 0, PROPERTIES_BYTES);
    strcpy(properties, GPU_NAME);
    write_uuid(visible_gpus[index], (unsigned char *)properties + UUID_OFFSET);
    memcpy(properties + TOTAL_MEMORY_OFFSET, &capacity, sizeof capacity);
    for (int number = 0; number < NUM_PROPERTIES; number++) {
        memcpy(properties + PROPERTIES[number].offset, &PROPERTIES[number].value, sizeof(int));
    }
    return error;
}

int cudaDeviceGetAttribute(int *value, int attribute) {
    *value = 0;
    for (int number = 0; number < NUM_PROPERTIES; number++) {
        if (PROPERTIES[number].attribute == attribute) {
            *value = PROPERTIES[number].value;
        }
    }
    return 0;
}

int cudaDeviceGetPCIBusId(char *text, int size, int index) {
    snprintf(text, size, "0000:%02x:00.0", visible_gpus[index] + 1);
    return 0;
}

int record_error(int error) {
    last_error = error;
    return error;
}

int cudaGetLastError(void) {
    int error = last_error;
    last_error = 0;
    return error;
}

const char *cudaGetErrorString(int error) {
    switch (error) {
    case CUDA_OUT_OF_MEMORY:
        return "out of memory";
    case CUDA_INITIALIZATION_ERROR:
        return "initialization error";
    case CUDA_INVALID_DEVICE:
        return "invalid device ordinal";
    default:
        return "no device, or a function that the stand-in lacks";
    }
}

int cuGetErrorString(int error, const char **text) {
    *text = cudaGetErrorString(error);
    return 0;
}

int cuLogsDumpToMemory(void *position, char *text, size_t *length) {
    *length = 0;
    return 0;
}
