"""Count the bytes of device memory that a trainable parameter takes at the peak of a run with AdamW.

PYTHONPATH=python python benches/device_memory.py

One rank trains on the tests' simulated device, which needs PyTorch 2.13, with clipping and an overlapped all-reduce.
Every allocation updates the total of all live tensors. A figure is the growth of its peak with the model's depth, so it
leaves out the receive buffers and the temporary tensors of a single parameter.
"""

import sys

import torch
from report import ROOT
from report.tables import format_header, format_row


def main() -> None:
    sys.path.append(str(ROOT / "python/tests/devices"))
    from resident_simulation import bytes_per_parameter

    print(format_header("shards per rank", "micro-batches per shard", "AdamW", "float32", "bfloat16"))
    for num_shards, num_micro_batches, kind in [
        (1, 1, "fused"),
        (1, 3, "fused"),
        (2, 1, "fused"),
        (2, 3, "fused"),
        (4, 1, "fused"),
        (1, 1, "foreach"),
    ]:
        dtypes = torch.float32, torch.bfloat16
        counts = [bytes_per_parameter(dtype, num_shards, num_micro_batches, **{kind: True}) for dtype in dtypes]
        print(format_row(num_shards, num_micro_batches, kind, *(f"{count:.1f}" for count in counts)), flush=True)


if __name__ == "__main__":
    main()
