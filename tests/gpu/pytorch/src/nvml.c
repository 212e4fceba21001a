// NVML, through which Muster and PyTorch find the GPUs. A device's handle is its index plus one.

#include <string.h>

#include "standin.h"

enum { NVML_NOT_SUPPORTED = 3, NVML_NOT_FOUND = 6 };

SUCCEEDS(nvmlInit)
SUCCEEDS(nvmlInit_v2)
SUCCEEDS(nvmlInitWithFlags)
SUCCEEDS(nvmlShutdown)
SUCCEEDS(nvmlDeviceGetGpuFabricInfoV)
RETURNS(nvmlDeviceGetCount_v2, int, num_gpus())
RETURNS(nvmlSystemGetCudaDriverVersion, int, CUDA_VERSION)
RETURNS(nvmlSystemGetCudaDriverVersion_v2, int, CUDA_VERSION)
RETURNS_FOR_HANDLE(nvmlDeviceGetHandleByPciBusId_v2, long, 1)
RETURNS_FOR_HANDLE(nvmlDeviceGetComputeRunningProcesses, int, 0)
RETURNS_FOR_HANDLE(nvmlDeviceGetComputeRunningProcesses_v3, int, 0)

int nvmlSystemGetDriverVersion(char *text) {
    strcpy(text, "595.45.04");
    return 0;
}

int nvmlDeviceGetHandleByIndex_v2(int index, long *handle) {
    *handle = index + 1;
    return 0;
}

int nvmlDeviceGetHandleByUUID(const char *uuid, long *handle) {
    *handle = find_gpu(uuid, strlen(uuid)) + 1;
    return *handle ? 0 : NVML_NOT_FOUND;
}

int nvmlDeviceGetUUID(long handle, char *text) {
    format_uuid((int)handle - 1, text);
    return 0;
}

int nvmlDeviceGetName(long handle, char *text) {
    strcpy(text, GPU_NAME);
    return 0;
}

int nvmlDeviceGetCudaComputeCapability(long handle, int *major, int *minor) {
    *major = 9;
    *minor = 0;
    return 0;
}

int nvmlDeviceGetNvLinkRemoteDeviceType(void) { return NVML_NOT_SUPPORTED; }

int nvmlDeviceGetNvLinkRemotePciInfo_v2(void) { return NVML_NOT_SUPPORTED; }
