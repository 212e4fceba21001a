"""The common parts of the adapters in a replica group.

A group computes what the stock trainer computes under torchrun with as many processes: in each *round*, every
data-parallel member takes one whole batch. The rounds that a step accumulates are divided among the shards.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from muster._adapter.batch_line import describe_shards
from muster._adapter.run import AdapterRun
from muster._adapter.splitting import Splitting
from muster._data.samples import even_slice


class GroupAdapterRun(AdapterRun):
    """An adapter's run in a replica group. The members must give the batches of a round equal weights."""

    def __init__(self, *parts: Any, **options: Any) -> None:
        super().__init__(*parts, **options)
        self._hooks.has_equal_weights = True

    def prepare_inner_loop(self, splitting: Splitting) -> None:
        self._current_step._monitor.defer_to_adapter(is_batch_split=False, analyzes_loss=False)

    def describe_batches(self, batch_size: int, num_rounds: int, option: str) -> str:
        """Return the message about the global batch. ``option`` is the trainer's name for ``num_rounds``."""
        width = self._membership.members.data_size
        num_shards = self._membership.settings.num_shards
        size = batch_size * width * num_rounds
        shards = describe_shards(num_shards, size, unit=batch_size * width)
        return (
            f"global batch size {size} ({batch_size} per device x {width} data-parallel members x"
            f" {option}={num_rounds}) for any number of replica groups; with {shards}, at most"
            f" {min(num_rounds, num_shards)} of the groups can have work"
        )


def rounds_of(num_rounds: int, slice_number: int, num_slices: int, width: int) -> range:
    """Return the rounds in which a slice has a batch. A shard has one slice for each of ``width`` members."""
    return range(num_rounds)[even_slice(num_rounds, slice_number // width, num_slices // width)]


def with_sampling(loader: DataLoader[Any], **sampling: Any) -> DataLoader[Any]:
    """Return a loader that reads like ``loader``, but has other sampling arguments."""
    names = ("collate_fn", "num_workers", "pin_memory", "worker_init_fn")
    return DataLoader(loader.dataset, **sampling, **{name: getattr(loader, name) for name in names})


def broadcast(value: object) -> Any:
    """Return the value of position 0 on all members of this group."""
    values = [value]
    torch.distributed.broadcast_object_list(values, src=0)
    return values[0]


@contextmanager
def saving_optimizers(optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Keep ``get_optimizer_state_dict`` from stepping an optimizer that has neither a state nor a gradient."""
    groups = [group for optimizer in optimizers if not optimizer.state for group in optimizer.param_groups]
    parameters = [parameter for group in groups for parameter in group["params"][:1] if parameter.grad is None]
    for parameter in parameters:
        parameter.grad = torch.zeros_like(parameter)
    try:
        yield
    finally:
        for parameter in parameters:
            parameter.grad = None
