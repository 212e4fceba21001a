"""Translates the strategy and the devices of an unchanged script. With ``--adapt``, Muster places the processes."""

import os
from typing import Any

from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy, Strategy, StrategyRegistry

from muster._adapter.replacements import find_replacements
from muster._host import hang_limit
from muster.lightning import _internals as internals
from muster.lightning._support import LIGHTNING_PACKAGES, refuse


def count_processes(options: dict[str, Any]) -> int | None:
    """Return the number of processes that a trainer's arguments ask for, or None if they take all devices."""
    num_devices = _count_devices(options.get("devices", "auto"))
    return num_devices * options.get("num_nodes", 1) if num_devices else None


def reduce_to_one_group(options: dict[str, Any], num_replicas: int) -> None:
    """Reduce a trainer's arguments to those of one replica group."""
    group_size = int(os.environ["WORLD_SIZE"])
    num_devices, num_nodes = _take_devices(options)
    # `ModelParallelStrategy` derives the sizes that are "auto" from the number of nodes.
    options["num_nodes"] = max(1, group_size // num_devices if num_devices else num_nodes // num_replicas)


def reduce_to_one_process(options: dict[str, Any], num_replicas: int) -> bool:
    """Reduce a trainer's arguments to those of one process. Returns whether Lightning would distribute the data."""
    num_devices, num_nodes = _take_devices(options)
    strategy = options.get("strategy", "auto")
    is_distributed = max(num_replicas, (num_devices or 1) * num_nodes) > 1
    if strategy == "auto" and is_distributed:
        strategy = "ddp"
    if isinstance(strategy, str) and strategy.startswith("ddp") and strategy in StrategyRegistry:
        strategy = StrategyRegistry.get(strategy)
    if isinstance(strategy, DDPStrategy) and not isinstance(strategy, DeepSpeedStrategy):
        _remove_ddp(options, strategy)
        return True
    return is_distributed


def _take_devices(options: dict[str, Any]) -> tuple[int | None, int]:
    """Remove and return the numbers of devices per node and of nodes."""
    return _count_devices(options.pop("devices", "auto")), options.pop("num_nodes", 1)


def _remove_ddp(options: dict[str, Any], strategy: DDPStrategy) -> None:
    """Replace a ``DDPStrategy`` with the plugins that it was given."""
    reason = "Muster averages the gradients itself, without DistributedDataParallel"
    if internals.communication_hook(strategy) is not None:
        refuse("DDPStrategy(ddp_comm_hook=...)", reason)
    members = {name: getattr(DDPStrategy, name) for name in dir(DDPStrategy) if not name.startswith("__")}
    methods = [name for name, member in members.items() if callable(member) or isinstance(member, property)]
    for replacement in find_replacements(strategy, methods, LIGHTNING_PACKAGES):
        # Muster's strategy inherits the patches of the base class.
        if replacement.owner is not Strategy:
            refuse(str(replacement), reason)
    hang_limit.extend_to(internals.collective_timeout(strategy))
    plugins = options.get("plugins") or []
    plugins = list(plugins) if isinstance(plugins, list | tuple) else [plugins]
    plugins += filter(None, [internals.given_checkpoint_io(strategy), internals.given_precision(strategy)])
    options.update(strategy="auto", plugins=plugins)
    if strategy.accelerator is not None:
        options["accelerator"] = strategy.accelerator


def _count_devices(devices: Any) -> int | None:
    """Return the number of devices per node, or None if the script takes all that it finds."""
    if str(devices).strip() in ("auto", "-1"):
        return None
    if isinstance(devices, str) and "," in devices:
        return len(devices.strip(", ").split(","))
    return int(devices) if isinstance(devices, int | str) else len(devices)
