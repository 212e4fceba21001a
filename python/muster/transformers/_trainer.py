"""The trainer classes."""

import inspect
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.trainer_utils import TrainOutput

from muster._adapter.model_sums import MODEL_SUMS, sum_of_equal_terms
from muster._adapter.overrides import overriding
from muster._adapter.profile import Profile
from muster._host import hang_limit
from muster._host.rank import Rank
from muster._host.relaunch import second_call_error
from muster._plan import launch_plan
from muster._replay.session import REPLAY
from muster._run import require_at_least
from muster._state.state import Unfreezable
from muster.transformers import _internals as internals
from muster.transformers import _process_factor
from muster.transformers._batches import Batching
from muster.transformers._callbacks import Callbacks
from muster.transformers._loop import Loop
from muster.transformers._methods import check_loop_methods, check_unused_methods
from muster.transformers._mode import choose_launch_mode
from muster.transformers._options import check_class
from muster.transformers._process import leave_torchrun_mode
from muster.transformers._setup import prepare


class TrainerMixin(transformers.Trainer):
    """Makes a ``transformers.Trainer`` or one of its subclasses fault tolerant. List it before that class.

    Args:
        global_batch_size: The number of samples per step across all ranks: a multiple of
            ``per_device_train_batch_size``. The default is ``MUSTER_GLOBAL_BATCH_SIZE``, or else
            ``per_device_train_batch_size * gradient_accumulation_steps``, times any ``--group-size``.
        shards: The number of shards that each global batch is split into, unless ``muster run --shards`` sets it.
        not_finite: The action for a NaN or infinite gradient, as in :class:`muster.Run`.
        unfreeze: The modules or parameters that are frozen when ``train`` is called, and that a callback unfreezes.
        reserve_bytes: The space for the attributes that callbacks change, such as a moving average of the weights.
        deterministic: Whether to turn on deterministic algorithms for a model on a GPU, as in :class:`muster.Run`.
        *args, **kwargs: The arguments of the original trainer.
    """

    # The adapters for libraries that extend the stock trainer override these, and `_choose_batching`.
    _loop_type: type[Loop] = Loop
    _keeps_batches_whole = False
    _supports_groups = True
    # The library's classes whose training logic the adapter handles. `check_class` accepts them and their bases.
    _known_classes: tuple[type, ...] = ()
    _profile = Profile()

    def __init__(
        self,
        *args: Any,
        global_batch_size: int | None = None,
        shards: int | None = None,
        not_finite: str = "stop",
        unfreeze: Unfreezable | Iterable[Unfreezable] = (),
        reserve_bytes: int = 1 << 20,
        deterministic: bool = True,
        **kwargs: Any,
    ) -> None:
        self._launch_mode = choose_launch_mode()
        check_class(type(self), self._known_classes)
        check_loop_methods(self)
        self._launch_mode.check_trainer(self)
        require_at_least(1, shards=shards)
        self._global_batch_size = global_batch_size
        self._shards = shards
        self._not_finite = not_finite
        self._unfreeze = [unfreeze] if isinstance(unfreeze, Unfreezable) else list(unfreeze)
        require_at_least(0, reserve_bytes=reserve_bytes)
        self._reserve_bytes = reserve_bytes
        self._deterministic = deterministic
        self._loop: Loop | None = None
        self._resume_from_checkpoint: Any = None
        self._cached_num_parameters: Callable[..., int] | None = None
        # A decorator may accept names that the signature lacks, such as `tokenizer`.
        arguments = {**inspect.signature(super().__init__).bind_partial(*args).arguments, **kwargs}
        if isinstance(arguments.get("args"), transformers.TrainingArguments):
            self._launch_mode.check_arguments(arguments["args"])
            batching = self._choose_batching(arguments["args"])
            # Relaunch now rather than in `train`, so that a subclass does not load its model and tokenize twice.
            if arguments.get("train_dataset") is not None:
                leave_torchrun_mode(shards or batching.default_shards, is_default=shards is None)
        super().__init__(*args, **kwargs)
        self.callback_handler: Callbacks = Callbacks(self.callback_handler, self._profile)

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> TrainOutput:
        """Train like the original trainer. ``resume_from_checkpoint`` applies only if the job has no state yet."""
        check_loop_methods(self)
        check_unused_methods(self)
        hang_limit.extend_to(self.args.ddp_timeout)
        # The stock method would load the checkpoint immediately, even on a restarted rank that already has the job's
        # state.
        self._resume_from_checkpoint = resume_from_checkpoint
        if launch_plan().is_trial:
            # The sandbox does not know every tracker that `report_to` can name.
            self.callback_handler.remove_integrations()
        if resume_from_checkpoint is None and not args and _can_call(super().train, kwargs):
            # A subclass's method may not have that parameter.
            return super().train(**kwargs)
        return super().train(None, *args, **kwargs)

    def prediction_step(self, *args: Any, **kwargs: Any) -> Any:
        """Predict like the original trainer. With ``--adapt``, the loss is that of N processes with this batch."""
        with _process_factor.in_prediction(self), MODEL_SUMS.answering(sum_of_equal_terms):
            return super().prediction_step(*args, **kwargs)

    def is_world_process_zero(self) -> bool:
        """Return whether this process is the one that prints and writes files."""
        return super().is_world_process_zero() and self._launch_mode.may_be_process_zero()

    def is_local_process_zero(self) -> bool:
        """Return whether this process acts for its machine. With replica groups, only those of the first do."""
        return super().is_local_process_zero() and self._launch_mode.may_be_process_zero()

    def floating_point_ops(self, inputs: dict[str, Any]) -> int:
        """Return the original trainer's estimate. During training, the parameters are counted only once."""
        if self._cached_num_parameters is None:
            return super().floating_point_ops(inputs)
        with overriding(self.model, num_parameters=self._cached_num_parameters):
            return super().floating_point_ops(inputs)

    def _choose_batching(self, args: transformers.TrainingArguments) -> Batching:
        """Return the batches of a step. This runs before the stock constructor, and again in ``train``."""
        return self._launch_mode.batching(args, self._global_batch_size, self._keeps_batches_whole)

    def _inner_training_loop(
        self,
        *_: object,
        resume_from_checkpoint: Any = None,
        trial: object = None,
        ignore_keys_for_eval: list[str] | None = None,
        **__: object,
    ) -> TrainOutput:
        self._launch_mode.check_training(self, trial)
        if Rank.is_connected:
            raise second_call_error("train()", handover="save_model and from_pretrained")
        batching = self._choose_batching(self.args)
        num_shards = self._shards or batching.default_shards
        leave_torchrun_mode(num_shards, is_default=self._shards is None)
        # Samplers, trackers and model cards derive the global batch from this.
        self.args.gradient_accumulation_steps = batching.num_batches // batching.num_processes
        loop_type = self._launch_mode.loop_type(self)
        setup = prepare(self, loop_type.preparation_type(self), batching, num_shards, self._not_finite, self._unfreeze)
        initial_seed = torch.initial_seed()
        # A subclass's `train` may have chosen a checkpoint itself.
        resume = resume_from_checkpoint or self._resume_from_checkpoint
        if launch_plan().is_trial or (
            (REPLAY or launch_plan().branch_step == 0) and _is_own_checkpoint(resume, self.args.output_dir)
        ):
            resume = None
        self._loop = loop_type(self, setup, resume, ignore_keys_for_eval)
        if isinstance(self.model, transformers.PreTrainedModel):
            self._cached_num_parameters = cache(self.model.num_parameters)
        try:
            output = self._loop.train()
        finally:
            self._cached_num_parameters = None
            self._loop = None
            self.is_in_train = False
        # Accelerate derives the sample order of the next call from this.
        torch.manual_seed(initial_seed)
        internals.finish_push(self)
        if self.neftune_noise_alpha is not None:
            self.neftune_hook_handle.remove()
        return output

    def _get_output_dir(self, trial: object) -> str:
        return (self._loop and self._loop.checkpoints.staging) or super()._get_output_dir(trial)

    def _push_from_checkpoint(self, checkpoint_folder: str) -> None:
        if not (self._loop and self._loop.checkpoints.staging):
            super()._push_from_checkpoint(checkpoint_folder)


class Trainer(TrainerMixin):
    """A fault-tolerant ``transformers.Trainer``. See :class:`TrainerMixin` for its additional arguments."""


class Seq2SeqTrainer(TrainerMixin, transformers.Seq2SeqTrainer):
    """A fault-tolerant ``transformers.Seq2SeqTrainer``. See :class:`TrainerMixin` for its additional arguments."""


def _can_call(function: Callable[..., object], kwargs: dict[str, Any]) -> bool:
    try:
        inspect.signature(function).bind(**kwargs)
    except TypeError:
        return False
    return True


def _is_own_checkpoint(resume: Any, output_dir: Any) -> bool:
    """Return whether ``resume_from_checkpoint`` names an output of the job, which its first step cannot have loaded."""
    return resume is True or (bool(resume) and Path(resume).resolve().parent == Path(output_dir).resolve())
