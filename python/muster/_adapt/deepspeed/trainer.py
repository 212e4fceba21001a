"""The part of an adapted trainer that applies a DeepSpeed configuration. Without one, it changes nothing."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR
from transformers import PreTrainedModel, Trainer
from transformers.trainer_utils import TrainOutput

from muster._adapt import _internals as internals
from muster._adapt.deepspeed import arguments, translation, weights
from muster._adapt.deepspeed.config import Config
from muster._adapt.deepspeed.translation import Adam, Schedule
from muster._adapter.main_process import is_first, takes_part_in_saving, warn
from muster._adapter.refusals import reject
from muster._host.console import print_line
from muster._scan.exclusions import instance_dict
from muster._tensors import traversal
from muster.transformers import TrainerMixin

internals.TRANSFORMERS.require(Trainer, *internals.DEEPSPEED_METHODS)

# A float32 weight, its gradient, and the two moments of Adam.
_BYTES_PER_TRAINABLE_PARAMETER = 16
# A smaller training state fits on any device, so sharding it would gain nothing.
_MIN_BYTES_WORTH_SHARDING = 10**9


class DeepSpeedMixin(TrainerMixin):
    """Takes the place of DeepSpeed's optimizer, scheduler, clipping and precision."""

    optimizer: Any
    lr_scheduler: Any

    # These are set when training begins.
    _deepspeed_config: Config | None = None
    _deepspeed_schedule: Schedule | None = None

    def create_optimizer_and_scheduler(self, num_training_steps: int) -> None:
        config = self._deepspeed_config
        if config is None:
            super().create_optimizer_and_scheduler(num_training_steps=num_training_steps)
            return
        warmup_steps = self.args.get_warmup_steps(num_training_steps)
        self._deepspeed_schedule = translation.schedule(config, num_training_steps, warmup_steps)
        self.create_optimizer()
        if self._deepspeed_schedule is None:
            self.create_scheduler(num_training_steps=num_training_steps, optimizer=self.optimizer)
        else:
            self.lr_scheduler = create_scheduler(self._deepspeed_schedule, self.optimizer)
        if is_first():
            print_line(self._describe_deepspeed(config))
            if not self._launch_mode.shards_model and self._launch_mode.num_stock_processes(None) != 1:
                _warn_if_unsharded(config, self.model)

    def create_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        adam = self._deepspeed_config and translation.optimizer(self._deepspeed_config)
        if not adam:
            return super().create_optimizer(*args, **kwargs)
        if self.optimizer is None:
            self.optimizer = create_optimizer(adam, self.model, is_fused=self.args.optim == "adamw_torch_fused")
        return self.optimizer

    def _deepspeed_settings(self) -> dict[str, Any]:
        """Return the translated values. All configurations have the same keys, since only shared keys are compared."""
        config = self._deepspeed_config
        if config is None:
            return {}
        return {
            "deepspeed.stage": config.stage,
            "deepspeed.optimizer": str(translation.optimizer(config) or "the trainer's"),
            "deepspeed.scheduler": str(self._deepspeed_schedule or "the trainer's"),
        }

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> TrainOutput:
        if self._deepspeed_config is None and (config := arguments.config_of(self.args)):
            self._apply_deepspeed(config)
        output = super()._inner_training_loop(*args, **kwargs)
        if self._deepspeed_config is not None and takes_part_in_saving():
            self._prepare_for_saving()
        return output

    def _prepare_input(self, data: Any) -> Any:
        data = super()._prepare_input(data)
        if self._deepspeed_config is not None and isinstance(data, torch.Tensor) and data.is_floating_point():
            return data.to(torch.bfloat16 if self.args.bf16 else torch.float32)
        return data

    def _load_from_checkpoint(self, resume_from_checkpoint: str, *args: Any, **kwargs: Any) -> None:
        if self._deepspeed_config is not None and any(Path(resume_from_checkpoint).glob("global_step*")):
            remedy = "load its weights as the initial model and use another output_dir"
            reject(f"resuming from DeepSpeed's own checkpoint {resume_from_checkpoint}", remedy=remedy)
        super()._load_from_checkpoint(resume_from_checkpoint, *args, **kwargs)

    def _apply_deepspeed(self, config: Config) -> None:
        if self.args.bf16:
            weights.round_to_bfloat16(self.model)
        elif config.stage > 0:
            weights.require_float32(self.model)
        self.args.max_grad_norm = translation.clipping(config)
        # With DeepSpeed, the stock trainer discards the `optimizers` of its constructor.
        self.optimizer = None
        self.lr_scheduler = None
        self._deepspeed_config = config

    def _describe_deepspeed(self, config: Config) -> str:
        layout = "a whole model on each rank"
        if self._launch_mode.shards_model:
            layout = f"FSDP2 with reshard_after_forward={config.stage == 3}"
        adam = translation.optimizer(config)
        limit = self.args.max_grad_norm
        clipping = f"gradient clipping at {limit}" if limit > 0 else "no gradient clipping"
        if "gradient_clipping" not in config.values:
            clipping += " (DeepSpeed's default, not max_grad_norm)"
        parts = [
            f"ZeRO stage {config.stage} as {layout}",
            f"{adam} for all parameters" if adam else "the trainer's optimizer",
            str(self._deepspeed_schedule or "the trainer's schedule"),
            clipping,
            "bfloat16 with float32 master weights" if self.args.bf16 else "no mixed precision",
        ]
        return f"translated the DeepSpeed configuration in {config.source}: {'; '.join(parts)}"

    def _prepare_for_saving(self) -> None:
        """Give the model the state that a script expects, which may save it on rank 0 alone."""
        if not self._launch_mode.shards_model:
            if self.args.bf16:
                weights.drop_master_weights(self.model)
            return
        model = self.accelerator.unwrap_model(self.model, keep_torch_compile=False)
        state = weights.gather(model, keeps=is_first(), is_bfloat16=self.args.bf16)
        stock = self.accelerator.get_state_dict

        def get_state_dict(module: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
            return dict(state) if module in (model, self.model) else stock(module, *args, **kwargs)

        self.accelerator.get_state_dict = get_state_dict
        for module in (model, self.model):
            instance_dict(module)["state_dict"] = lambda *_, **__: dict(state)
        if self.args.bf16 and isinstance(model, PreTrainedModel):
            # `save_pretrained` writes this into config.json. The class is the one that FSDP has created.
            type(model).dtype = torch.bfloat16
        if not is_first():
            # This member's empty state must not replace rank 0's file.
            vars(model)["save_pretrained"] = lambda *_, **__: None


def create_optimizer(adam: Adam, model: torch.nn.Module, is_fused: bool) -> Optimizer:
    """Return PyTorch's version of an ``optimizer`` section."""
    kind = torch.optim.AdamW if adam.is_decoupled else torch.optim.Adam
    parameters = [parameter for parameter in traversal.parameters(model) if parameter.requires_grad]
    return kind(
        parameters, lr=adam.lr, betas=adam.betas, eps=adam.eps, weight_decay=adam.weight_decay, fused=is_fused or None
    )


def create_scheduler(schedule: Schedule, optimizer: Optimizer) -> LambdaLR:
    """Return PyTorch's version of a ``scheduler`` section, whose rates replace those of the optimizer."""
    factors = []
    for group in optimizer.param_groups:
        max_lr = group["lr"] if schedule.max_lr is None else schedule.max_lr
        group["lr"] = max_lr or schedule.min_lr
        factors.append(_factor(schedule, max_lr, base_lr=group["lr"]))
    return LambdaLR(optimizer, factors)


def _factor(schedule: Schedule, max_lr: float, base_lr: float) -> Callable[[int], float]:
    return lambda step: schedule.rate(step, max_lr) / base_lr if base_lr else 0.0


def _warn_if_unsharded(config: Config, model: torch.nn.Module) -> None:
    # Stages 1 and 2 shard only the state of trainable parameters, and adapters have few of those.
    saves_memory = config.stage == 3 or (config.stage > 0 and not hasattr(model, "peft_config"))
    if not saves_memory:
        return
    num_bytes = sum(
        each.numel() * (_BYTES_PER_TRAINABLE_PARAMETER if each.requires_grad else each.element_size())
        for each in traversal.parameters(model)
    )
    if num_bytes < _MIN_BYTES_WORTH_SHARDING:
        return
    warn(
        f"ZeRO stage {config.stage} shards nothing without --group-size, so each rank needs about"
        f" {num_bytes / 1e9:.1f} GB for the model and its training state; to shard them over K GPUs, start over with"
        " `muster run --group-size K`",
        kind="speed",
    )
