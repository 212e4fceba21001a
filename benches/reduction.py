"""Count the tensor operations and network traffic of the all-reduce of a billion float32 gradients.

PYTHONPATH=python python3 benches/reduction.py

The all-reduce runs on meta tensors, with a group that only counts. Operations include views, the scaling of the
gradient, its digest and each exchange, but not the overlap's checksums. They are counted in the second step, because
the first creates the buffers and views. Traffic is that of the second machine, in multiples of the gradient's size.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from muster._reduction.all_reduce import AllReduce, Term
from muster._reduction.gradient_area import GradientArea
from muster._reduction.group import Group
from muster._reduction.worker import Worker
from muster._tensors.checksum import VectorChecksum
from network.traffic import cover_all
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

NUM_PARAMETERS = 10**9
META = torch.device("meta")


class OperationCounter(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += 1
        kwargs = kwargs or {}
        # Meta tensors have no values to write, and their kernels are slow.
        return kwargs.get("out", args[0]) if func._schema.is_mutable else func(*args, **kwargs)


class CountingGroup(Group):
    num_exchanges = num_remote_elements = 0

    def exchange(self, outputs: Sequence[Tensor | None], inputs: Sequence[Tensor | None]) -> None:
        self.num_exchanges += 1
        for machine, values in zip(self.machines, inputs, strict=False):
            if values is not None and machine != self.machines[self.rank]:
                self.num_remote_elements += values.numel()


class InlineWorker(Worker):
    """Runs tasks on the calling thread, where the counter sees them."""

    def submit(self, task: Callable[[], None]) -> None:
        task()


def new_area() -> GradientArea:
    flat = torch.empty(NUM_PARAMETERS, device=META)
    return GradientArea([("weight", nn.Parameter(flat))], [], flat)


def count(machines: list[str], shard_counts: list[int], rank: int) -> tuple[float, float]:
    """Return a rank's operations per bucket, and the number of gradients that it sends to other machines."""
    holdings = cover_all(shard_counts)
    group = CountingGroup(META, generation=0, rank=rank, size=len(machines))
    group.machines = machines
    worker = InlineWorker(META)
    result = new_area()
    terms = [Term(new_area(), factor=0.5) for _ in holdings[rank]]
    checksum = VectorChecksum(NUM_PARAMETERS, META)
    for _ in range(2):
        all_reduce = AllReduce(group, worker, holdings, terms, result, is_fast=False, checksum=checksum)
        group.num_exchanges = group.num_remote_elements = 0
        counter = OperationCounter()  # type: ignore[no-untyped-call]
        with counter:
            all_reduce.join()
    return (counter.count + group.num_exchanges) / len(all_reduce.buckets), group.num_remote_elements / NUM_PARAMETERS


def main() -> None:
    full = [str(rank // 8) for rank in range(256)]
    print("| placement | operations per bucket | gradients that leave a machine |\n|---|---|---|")
    for name, machines, shard_counts in [
        ("8 ranks on 1 machine", full[:8], [1] * 8),
        ("256 ranks on 32 machines", full, [1] * 256),
        ("the same, after the last rank fails", full[:-1], [1] * 248 + [2] + [1] * 6),
    ]:
        measured = "1" if "1" in machines else "0"
        ranks = [rank for rank, machine in enumerate(machines) if machine == measured]
        operations, gradients = zip(*(count(machines, shard_counts, rank) for rank in ranks), strict=True)
        print(f"| {name} | {max(operations):.0f} | {sum(gradients):.2f} |", flush=True)


if __name__ == "__main__":
    main()
