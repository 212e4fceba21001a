"""Prints the GPUs that PyTorch sees, as one line of JSON."""

import json
import time

import torch

MATRIX_SIZE = 2048


def measure_teraflops() -> float:
    """Return the first GPU's speed in a float32 matrix product. The first product also loads its kernel."""
    matrix = torch.ones(MATRIX_SIZE, MATRIX_SIZE, device="cuda")
    durations = []
    for _ in range(3):
        started_at = time.perf_counter()
        torch.mm(matrix, matrix)
        torch.cuda.synchronize()
        durations.append(time.perf_counter() - started_at)
    return 2 * MATRIX_SIZE**3 / min(durations) / 1e12


def main() -> None:
    num_gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    gpus = [torch.cuda.get_device_properties(index) for index in range(num_gpus)]
    description = {
        "torch_version": torch.__version__,
        "cuda_version": torch.version.cuda,
        "names": [gpu.name for gpu in gpus],
        "memory_bytes": min((gpu.total_memory for gpu in gpus), default=0),
        "teraflops": measure_teraflops() if gpus else 0.0,
    }
    print("gpus", json.dumps(description))


if __name__ == "__main__":
    main()
