"""Gives the CUDA 13 build of PyTorch real ``cuda`` tensors on a machine without a GPU. See ADR 70.

    subprocess.run(command, env=os.environ | gpu_standin.variables(folder))

The libraries in ``../src`` replace the CUDA runtime, NVML and NCCL, with host memory as device memory. ``kernels``
replaces each CUDA kernel with the CPU kernel on the same memory. All other code is PyTorch's own, such as the caching
allocator, autocast, autograd's device threads and ``ProcessGroupNCCL``.

=============================== ========================================================================================
``STANDIN_GPUS``                The number of GPUs (default: 8).
``STANDIN_GPU_MIB``             The memory of each GPU (default: that of an H100).
``STANDIN_LOGS``                The folder for the logs of races, contexts and NCCL's launches, which ``rules`` reads
                                (default: the machine's folder).
``STANDIN_MAX_COMPUTED_BYTES``  Larger tensors have no values, and take no host memory. Their operations run the host
                                code of the real kernels, so the allocator counts the memory of a model of any size.
=============================== ========================================================================================
"""

from .library import counters, current_gpu, faults, variables
from .patches import install, start_machine

__all__ = ["counters", "current_gpu", "faults", "install", "start_machine", "variables"]
