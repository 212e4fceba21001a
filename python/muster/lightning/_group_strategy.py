"""Adapts a script's ``ModelParallelStrategy`` to a replica group, which it sees as its whole world."""

import os
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.strategies import ModelParallelStrategy
from lightning.pytorch.utilities import rank_zero_only
from torch import Tensor

from muster._plan import launch_plan
from muster._types import StrPath
from muster._warnings import refusal_error, warn
from muster.lightning import _internals as internals


def place_in_group(options: dict[str, Any], num_groups: int) -> None:
    """Change a trainer's arguments, so that the layout does not depend on the machines that the group spans.

    The strategy may have the sizes of one group, or of ``num_groups`` together.
    """
    strategy = options["strategy"]
    size = int(os.environ["WORLD_SIZE"])
    devices = options.get("devices", "auto")
    num_nodes = options.get("num_nodes", 1)
    if str(devices) not in ("auto", "-1") and not (str(devices).isdecimal() and int(devices) * num_nodes == size):
        raise refusal_error(
            f"devices={devices!r} and num_nodes={num_nodes} do not match --group-size {size}; their product must be"
            " the size of one replica group, or remove them"
        )
    if internals.data_parallel_size(strategy) == "auto":
        internals.data_parallel_size.set(strategy, num_nodes)
    if internals.tensor_parallel_size(strategy) == "auto":
        internals.tensor_parallel_size.set(strategy, size // num_nodes)
    data_size = internals.data_parallel_size(strategy)
    tensor_size = internals.tensor_parallel_size(strategy)
    if data_size * tensor_size == size * num_groups and size % tensor_size == 0:
        # An unchanged script has the sizes of all groups together.
        internals.data_parallel_size.set(strategy, size // tensor_size)
    elif data_size * tensor_size != size:
        raise refusal_error(
            f"data_parallel_size={data_size} and tensor_parallel_size="
            f"{tensor_size} do not match --group-size {size}; set both, so that their product is the"
            " size of one replica group"
        )
    if not isinstance(strategy, GroupStrategy):
        # The script may have passed its own subclass, and may keep using the object.
        strategy.__class__ = type(type(strategy).__name__, (GroupStrategy, type(strategy)), {})
    strategy.cluster_environment = _Environment()
    options["devices"] = int(os.environ["LOCAL_WORLD_SIZE"])


class _Environment(TorchElasticEnvironment):
    def validate_settings(self, num_devices: int, num_nodes: int) -> None:
        """Accept machines with different numbers of members."""


class GroupStrategy(ModelParallelStrategy):
    """A strategy whose ``global_rank`` is the position. Only that of the first group is ``is_global_zero``."""

    # Whether hooks see the results of all members, as they do during training. A reduction would count them again.
    shares_results = False
    _has_warned = False
    # This belongs to the process, so that a later trainer inherits it.
    _is_first: bool | None = None

    @property
    def is_global_zero(self) -> bool:
        return launch_plan().is_first if self._is_first is None else self._is_first

    def set_first(self, is_first: bool) -> None:
        """Gain or lose the role of the process that writes logs."""
        GroupStrategy._is_first = is_first
        self.set_world_ranks()

    def set_world_ranks(self) -> None:
        rank_zero_only.rank = 0 if self.is_global_zero else max(1, self.global_rank)

    def remove_checkpoint(self, filepath: StrPath) -> None:
        self._trainer._checkpoints.remove(filepath)

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        if not self._is_in_hook():
            return super().reduce(tensor, group, reduce_op)
        if "sum" in str(reduce_op).lower():
            self._warn_once()
        return tensor

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        return decision if self._is_in_hook() else super().reduce_boolean_decision(decision, all)

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        if self.shares_results:
            self._warn_once()
        return tensor.unsqueeze(0) if self._is_in_hook() else super().all_gather(tensor, group, sync_grads)

    @property
    def _trainer(self) -> Trainer:
        return self.lightning_module.trainer

    def _is_in_hook(self) -> bool:
        steps = ("training_step", "validation_step")
        return self.shares_results and internals.current_hook(self.lightning_module) not in steps

    def _warn_once(self) -> None:
        if self.is_global_zero and not self._has_warned:
            self._has_warned = True
            warn(
                "every member already has the values that the steps of all members log and collect, so"
                " all_gather and sync_dist do not communicate in hooks, and a step should collect only its own values;"
                " for a value that differs between members, such as the norm of a shard, use a DTensor",
                kind="unknowable",
            )
