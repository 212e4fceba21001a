// Kernel launches and cuBLAS. They are counted, and compute nothing: see ../gpu_standin/kernels.py.

#include "standin.h"

#define LAUNCHES(name)               \
    int name(void) {                 \
        standin_counters.launches++; \
        return 0;                    \
    }

// The start of `cudaFuncAttributes`.
typedef struct {
    size_t shared_bytes;
    size_t constant_bytes;
    size_t local_bytes;
    int max_threads_per_block;
    int num_registers;
    int ptx_version;
    int binary_version;
    int cache_mode;
    int max_dynamic_shared_bytes;
} FunctionAttributes;

LAUNCHES(cudaLaunchKernel)
LAUNCHES(cudaLaunchKernelExC)
LAUNCHES(__cudaLaunchKernel)
SUCCEEDS(cudaFuncSetAttribute)
RETURNS(cudaOccupancyMaxActiveBlocksPerMultiprocessor, int, 2)
RETURNS(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, int, 2)

int cudaFuncGetAttributes(FunctionAttributes *attributes) {
    *attributes = (FunctionAttributes){
        .max_threads_per_block = 1024,
        .num_registers = 32,
        .ptx_version = 90,
        .binary_version = 90,
    };
    return 0;
}

LAUNCHES(cublasGemmEx)
LAUNCHES(cublasGemmStridedBatchedEx)
LAUNCHES(cublasSgemm_v2)
LAUNCHES(cublasSgemmStridedBatched)
LAUNCHES(cublasSgemv_v2)
LAUNCHES(cublasSdot_v2)
LAUNCHES(cublasLtMatmul)
RETURNS(cublasCreate_v2, long, 1)
RETURNS(cublasLtCreate, long, 1)
RETURNS_FOR_HANDLE(cublasGetMathMode, int, 0)
RETURNS_FOR_HANDLE(cublasGetPointerMode_v2, int, 0)
SUCCEEDS(cublasDestroy_v2)
SUCCEEDS(cublasSetMathMode)
SUCCEEDS(cublasSetPointerMode_v2)
SUCCEEDS(cublasSetSmCountTarget)
SUCCEEDS(cublasSetStream_v2)
SUCCEEDS(cublasSetWorkspace_v2)
SUCCEEDS(cublasLtMatmulDescCreate)
SUCCEEDS(cublasLtMatmulDescDestroy)
SUCCEEDS(cublasLtMatmulDescSetAttribute)
SUCCEEDS(cublasLtMatmulPreferenceCreate)
SUCCEEDS(cublasLtMatmulPreferenceDestroy)
SUCCEEDS(cublasLtMatmulPreferenceSetAttribute)
SUCCEEDS(cublasLtMatrixLayoutCreate)
SUCCEEDS(cublasLtMatrixLayoutDestroy)
SUCCEEDS(cublasLtMatrixLayoutSetAttribute)

int cublasLtMatmulAlgoGetHeuristic(void *handle, void *operation, void *a, void *b, void *c, void *d, void *preference,
                                   int num_requested, void *results, int *num_results) {
    *num_results = 1;
    return 0;
}

size_t cudnnGetVersion(void) { return 99900; }

size_t cudnnGetCudartVersion(void) { return CUDA_VERSION; }
