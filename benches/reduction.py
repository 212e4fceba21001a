"""Count one rank's work in the all-reduce of a Llama with 6.7 billion parameters, and calculate its step time.

    PYTHONPATH=python:python/tests/devices:tests/gpu/pytorch python benches/reduction.py

The rank runs PyTorch's real CUDA and NCCL code on the stand-in, where kernels do nothing, and NCCL only counts. Host
time is the process's CPU time, as the median of 15 steps. ``reduction_model.py`` has the calculation's assumptions.
"""

import statistics

from counted_rank import count, llama_sizes
from reduction_model import Workload, muster_step_s, stock_step_s
from report.tables import format_header, format_row

NUM_LAYERS = 32
NUM_STEPS = 15
TOKENS_PER_GPU = (8192, 2048)


def measure(num_gpus: int, in_groups: bool) -> str:
    counts = count(num_gpus, in_groups, num_layers=NUM_LAYERS, num_steps=NUM_STEPS)
    host_s = statistics.median(counts["host_s"])
    ratios = []
    for num_tokens in TOKENS_PER_GPU:
        workload = Workload(llama_sizes(NUM_LAYERS), num_gpus, in_groups, num_tokens)
        hidden_s, shared_s = (muster_step_s(workload, counts, host_s, shares_gpu) for shares_gpu in (False, True))
        stock_s = stock_step_s(workload)
        ratios.append(f"{hidden_s / stock_s:.2f} ({shared_s / stock_s:.2f})")
    numbers = (counts[name] for name in ("num_calls", "num_transfers", "num_empty_transfers", "num_peers"))
    name = f"{num_gpus:,}, in groups of 8" if in_groups else f"{num_gpus:,}"
    return format_row(name, *(f"{number:,}" for number in numbers), f"{host_s:.2f}", *ratios)


def main() -> None:
    steps = [f"step / stock, {num_tokens:,} tokens" for num_tokens in TOKENS_PER_GPU]
    print(format_header("GPUs", "NCCL calls", "transfers", "empty", "peers", "host time, s", *steps))
    for num_gpus, in_groups in [(8, False), (64, False), (1024, False), (64, True), (1024, True)]:
        print(measure(num_gpus, in_groups), flush=True)


if __name__ == "__main__":
    main()
