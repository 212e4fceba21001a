"""The keys of a DeepSpeed configuration, as dotted paths. A key that is not listed here is refused."""

import math
from collections.abc import Callable
from typing import NamedTuple

AUTO = "auto"

STAGE = "zero_optimization.stage"
OFFLOAD_DEVICES = ("zero_optimization.offload_optimizer.device", "zero_optimization.offload_param.device")


class Kind(NamedTuple):
    """The values that a key may have."""

    description: str
    accepts: Callable[[object], bool]

    def or_auto(self) -> "Kind":
        """Return the kind of a key that Transformers or Accelerate can fill in."""
        return Kind(f'{self.description} or "auto"', lambda value: value == AUTO or self.accepts(value))


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < math.inf


def _is_count(value: object) -> bool:
    return _is_number(value) and isinstance(value, int | float) and value == int(value)


def _is_pair(value: object) -> bool:
    return isinstance(value, list | tuple) and len(value) == 2 and all(map(_is_number, value))


def _within(section: str, names: str) -> list[str]:
    return [f"{section}.{name}" for name in names.split()]


_FLAG = Kind("a boolean", lambda value: isinstance(value, bool))
_NAME = Kind("a string", lambda value: isinstance(value, str))
_NUMBER = Kind("a number of at least 0", _is_number).or_auto()
_COUNT = Kind("an integer of at least 0", _is_count).or_auto()

TRANSLATED = {
    "train_batch_size": _COUNT,
    "train_micro_batch_size_per_gpu": _COUNT,
    "gradient_accumulation_steps": _COUNT,
    "gradient_clipping": _NUMBER,
    "bf16.enabled": _FLAG.or_auto(),
    "fp16.enabled": _FLAG.or_auto(),
    STAGE: Kind("0, 1, 2, 3", lambda value: _is_count(value) and value in range(4)).or_auto(),
    **dict.fromkeys(OFFLOAD_DEVICES, _NAME),
    "optimizer.type": _NAME,
    "optimizer.params.lr": _NUMBER,
    "optimizer.params.betas": Kind("a list of two numbers", _is_pair).or_auto(),
    "optimizer.params.eps": _NUMBER,
    "optimizer.params.weight_decay": _NUMBER,
    "optimizer.params.adam_w_mode": _FLAG,
    "optimizer.params.torch_adam": _FLAG,
    "scheduler.type": _NAME,
    "scheduler.params.warmup_min_lr": _NUMBER,
    "scheduler.params.warmup_max_lr": _NUMBER,
    "scheduler.params.warmup_num_steps": _COUNT,
    "scheduler.params.warmup_type": Kind('"log" or "linear"', lambda value: value in ("log", "linear")),
    "scheduler.params.total_num_steps": _COUNT,
}


class Feature(NamedTuple):
    """An unsupported feature. Its key is accepted with the value that turns it off."""

    name: str
    off: object = False


UNSUPPORTED = {
    **dict.fromkeys(_within("zero_optimization", "cpu_offload cpu_offload_param"), Feature("offloading")),
    **dict.fromkeys(
        _within(
            "zero_optimization", "zero_quantized_weights zero_quantized_nontrainable_weights zero_quantized_gradients"
        ),
        Feature("ZeRO++"),
    ),
    "zero_optimization.zero_hpz_partition_size": Feature("ZeRO++", off=1),
    "tensor_parallel.autotp_size": Feature("tensor parallelism", off=1),
    "sequence_parallel_size": Feature("sequence parallelism", off=1),
    "amp.enabled": Feature("Apex mixed precision"),
    "torch_autocast.enabled": Feature("autocast mode"),
    "bf16.bf16_master_weights_and_grads": Feature("16-bit master weights"),
    "bf16.bf16_optimizer_states": Feature("16-bit optimizer state"),
    "optimizer.params.amsgrad": Feature("AMSGrad"),
    "optimizer.params.bias_correction": Feature("Adam without bias correction", off=True),
    "scheduler.params.last_batch_iteration": Feature("shifted schedule", off=-1),
    "dataloader_drop_last": Feature("data loader"),
}

_OFFLOAD_TUNING = (
    "nvme_path pin_memory buffer_count buffer_size max_in_cpu fast_init pipeline_read pipeline_write ratio"
)

# These tune DeepSpeed's engine, its reports, or a feature that is off. They change the update only by rounding.
IGNORED = frozenset(
    [
        "steps_per_print",
        "wall_clock_breakdown",
        "memory_breakdown",
        "dump_state",
        "prescale_gradients",
        "gradient_predivide_factor",
        "communication_data_type",
        "zero_allow_untested_optimizer",
        "zero_force_ds_cpu_optimizer",
        "data_types.grad_accum_dtype",
        "bf16.immediate_grad_update",
        *_within(
            "fp16",
            "auto_cast loss_scale loss_scale_window initial_scale_power hysteresis consecutive_hysteresis"
            " min_loss_scale",
        ),
        *_within(
            "zero_optimization",
            "allgather_partitions allgather_bucket_size overlap_comm reduce_scatter reduce_bucket_size"
            " contiguous_gradients round_robin_gradients sub_group_size use_multi_rank_bucket_allreduce"
            " ignore_unused_parameters memory_efficient_linear stage3_gather_fp16_weights_on_model_save",
        ),
        *(
            f"zero_optimization.{prefix}{name}"
            for prefix in ("", "stage3_")
            for name in (
                "prefetch_bucket_size",
                "param_persistence_threshold",
                "model_persistence_threshold",
                "max_live_parameters",
                "max_reuse_distance",
                "gather_16bit_weights_on_model_save",
            )
        ),
        *_within("zero_optimization.offload_optimizer", _OFFLOAD_TUNING),
        *_within("zero_optimization.offload_param", _OFFLOAD_TUNING),
        # Transformers' models do not use DeepSpeed's activation checkpointing.
        *_within(
            "activation_checkpointing",
            "partition_activations cpu_checkpointing contiguous_memory_optimization number_checkpoints"
            " synchronize_checkpoint_boundary profile",
        ),
        *_within("flops_profiler", "enabled profile_step module_depth top_modules detailed output_file"),
        *_within("comms_logger", "enabled verbose prof_all prof_ops debug"),
        *_within("tensorboard", "enabled output_path job_name"),
        *_within("csv_monitor", "enabled output_path job_name"),
        *_within("wandb", "enabled group team project"),
        # Some versions of LLaMA-Factory's files have these, which DeepSpeed does not read.
        "comms_config.verbose",
        *_within("monitor_config", "enabled tag csv_monitor.enabled"),
    ]
)

KNOWN = frozenset([*TRANSLATED, *UNSUPPORTED, *IGNORED])
SECTIONS = frozenset(key[:index] for key in KNOWN for index, letter in enumerate(key) if letter == ".")
