"""The refusals of the adapter, and the configuration with which one replica group runs."""

import copy
import math
import os
from collections.abc import Iterator
from typing import Any, NoReturn

from torch import nn
from torchtitan.components.data.balancing import LocalBalancer
from torchtitan.components.validator import Validator
from torchtitan.models.common.moe.moe import BatchWiseLoadBalanceLoss


def refuse(feature: str, remedy: str = "change that setting") -> NoReturn:
    """End the program with one line, which no ``except Exception`` of a trainer can swallow."""
    raise SystemExit(
        f"error: --adapt does not support {feature}; {remedy}, or use `muster run --torchrun` in place of --adapt,"
        " which restarts from torchtitan's last checkpoint"
    )


def config_of_group(stock: Any, num_shards: int) -> Any:
    """Return the configuration of one shard's part of the stock job."""
    # Only the members of a replica group get torchrun's variables.
    if "WORLD_SIZE" not in os.environ:
        refuse("torchtitan without --group-size", "pass the number of GPUs that hold one copy of the model")
    config = copy.copy(stock)
    for name in ("parallelism", "training", "optim", "metrics"):
        setattr(config, name, copy.copy(getattr(stock, name)))

    def divide(section: str, name: str, divisor: int) -> None:
        value = getattr(getattr(config, section), name)
        # A negative value lets torchtitan choose.
        if value > 0 and value % divisor:
            refuse(f"{section}.{name}={value} with {num_shards} shards", f"make it a multiple of {divisor}")
        setattr(getattr(config, section), name, value // divisor if value > 0 else value)

    # The shards take the place of replicas. Without enough of those, they divide the FSDP dimension.
    num_replicas = math.gcd(stock.parallelism.data_parallel_replicate_degree, num_shards)
    divide("parallelism", "data_parallel_replicate_degree", num_replicas)
    divide("parallelism", "data_parallel_shard_degree", num_shards // num_replicas)
    divide("training", "num_tokens_per_train_step", num_shards)
    # A replayed graph owns its gradients, and the group takes them away.
    config.training.disable_accelerator_graphs = True
    config.training.accelerator_graph_per_microbatch_group = False
    config.optim.enable_accelerator_graph = False
    # The first group opens them.
    config.metrics.loggers = []
    return config


def check_config(config: Any) -> None:
    """Refuse the settings that the adapter cannot reproduce, or that are untested."""
    for feature in _unsupported_settings(config):
        refuse(feature)


def check_trainer(trainer: Any) -> None:
    """Refuse the parts of a constructed trainer that the adapter cannot reproduce."""
    for module in (module for part in trainer.engine.model_parts for module in nn.Module.modules(part)):
        # A group would clip by the maxima of its own shards, and a restart would lose them.
        if hasattr(module, "max_attention_logits_H"):
            refuse("QK clipping", "turn it off")
        # Its forward pass sums over all data-parallel ranks, and over the earlier micro-batches.
        if isinstance(module, BatchWiseLoadBalanceLoss):
            refuse(type(module).__name__, "use MicrobatchWiseLoadBalanceLoss")
    if trainer.config.validator and type(trainer.validator).validate is not Validator.validate:
        refuse(f"the validator {type(trainer.validator).__name__}", "use torchtitan's Validator")


def _unsupported_settings(config: Any) -> Iterator[str]:
    balancer = getattr(config.dataloader, "balancer", None)
    settings = {
        "optim.ema": config.optim.ema,
        "sdc_replayer": config.sdc_replayer,
        "dist_moe_runtime": config.dist_moe_runtime,
        "create_seed_checkpoint": config.create_seed_checkpoint,
        "parallelism.fsdp_enable_cpu_offloading": config.parallelism.fsdp_enable_cpu_offloading,
        "profiler.kernel_spans, which needs accelerator graphs": config.profiler.kernel_spans,
        f"comm.backend={config.comm.backend}": "fake" in config.comm.backend,
        "a dataloader.balancer across ranks": balancer and type(balancer) is not LocalBalancer.Config,
        "dataloader.repeat=False": not getattr(config.dataloader, "repeat", True),
    }
    return (name for name, value in settings.items() if value)
