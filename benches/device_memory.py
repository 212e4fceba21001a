"""Count the bytes of device memory that a trainable parameter takes at the peak of a run with AdamW.

PYTHONPATH=python:tests/gpu/pytorch python benches/device_memory.py

One rank trains on the stand-in for PyTorch's CUDA libraries, with clipping and an overlapped all-reduce. A figure is
the growth of the allocator's peak with the model's depth, so it leaves out the receive buffers and the temporary
tensors of a single parameter.
"""

import sys
from functools import partial

import gpu_standin
from report import ROOT
from report.tables import format_header, format_row


def main() -> None:
    sys.path.append(str(ROOT / "python/tests/devices"))
    gpu_standin.start_machine()
    import torch
    from resident_simulation import bytes_per_parameter, without_master_weights

    print(
        format_header("shards per rank", "micro-batches per shard", "AdamW", "float32", "bfloat16", "no master weights")
    )
    for num_shards, num_micro_batches, kind in [
        (1, 1, "fused"),
        (1, 3, "fused"),
        (2, 1, "fused"),
        (2, 3, "fused"),
        (4, 1, "fused"),
        (1, 1, "foreach"),
    ]:
        count = partial(bytes_per_parameter, num_shards=num_shards, num_micro_batches=num_micro_batches, **{kind: True})
        counts = [count(torch.float32), count(torch.bfloat16)]
        with without_master_weights():
            counts.append(count(torch.bfloat16))
        print(format_row(num_shards, num_micro_batches, kind, *(f"{value:.1f}" for value in counts)), flush=True)


if __name__ == "__main__":
    main()
