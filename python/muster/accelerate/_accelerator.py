"""The public class. It is a stock ``Accelerator`` of one process, whose loop and collectives are replaced."""

import inspect
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import accelerate
import torch
from accelerate.data_loader import prepare_data_loader
from accelerate.utils import InitProcessGroupKwargs
from torch import Tensor
from torch.utils.data import DataLoader

from muster._adapter.main_process import is_first
from muster._host import hang_limit
from muster._internals import frames
from muster._origin import is_installed
from muster.accelerate import _internals as internals
from muster.accelerate._batches import Stage
from muster.accelerate._data import PreparedLoader, TrainingData
from muster.accelerate._optimizers import PreparedOptimizer, PreparedScheduler, require_backward
from muster.accelerate._options import check_methods, check_options
from muster.accelerate._process import choose_shards
from muster.accelerate._training import Training


class Accelerator(accelerate.Accelerator):
    """An ``accelerate.Accelerator`` whose training survives failures. Iterate over :meth:`epochs` to train.

    Args:
        *args, **kwargs: The arguments of ``accelerate.Accelerator``.
        shards: The number of processes of ``accelerate launch`` to reproduce, unless ``muster run --shards`` sets it.
            The default is the number of ranks of the job's first launch.
        not_finite: The action when a gradient contains NaN or infinity, as in :class:`muster.Run`.
        reserve_bytes: Additional space for registered objects that grow during training.
        deterministic: Whether to turn on deterministic algorithms for a model on a GPU.
    """

    def __init__(
        self,
        *args: Any,
        shards: int | None = None,
        not_finite: str = "stop",
        reserve_bytes: int = 0,
        deterministic: bool = True,
        **kwargs: Any,
    ) -> None:
        arguments = dict(inspect.signature(accelerate.Accelerator).bind(*args, **kwargs).arguments)
        check_options(arguments)
        check_methods(self, Accelerator)
        # There is no process group to configure.
        handlers = arguments.get("kwargs_handlers") or ()
        arguments["kwargs_handlers"] = [each for each in handlers if not isinstance(each, InitProcessGroupKwargs)]
        for handler in handlers:
            if isinstance(handler, InitProcessGroupKwargs):
                hang_limit.extend_to(handler.timeout)
        self._training = Training(
            self,
            super(),
            choose_shards(shards),
            shards=shards,
            not_finite=not_finite,
            reserve_bytes=reserve_bytes,
            deterministic=deterministic,
        )
        super().__init__(**arguments)
        self.state.num_shards = self._training.num_shards

    def epochs(self, epochs: Iterable[int] | None = None) -> Iterator[int]:
        """Iterate over the epochs that are not finished yet. Training ends with this loop.

        Args:
            epochs: Consecutive integers, such as ``range(3)``. By default, epochs follow until the loop is left.
        """
        if not isinstance(epochs, Iterable | None):
            raise TypeError(f"accelerator.epochs takes the numbers of the epochs; pass range({epochs!r})")
        check_methods(self, Accelerator)
        return self._training.iterate_epochs(itertools.count() if epochs is None else epochs, frames.calling_frame())

    @property
    def completed_steps(self) -> int:
        """The job's number of updates, including the current one once ``sync_gradients`` is true.

        The first read restores the job's state, so prepare, register and load everything before it.
        """
        training = self._training
        training.calls.has_read_step = training.calls.has_read_progress = True
        step = training.start().progress().step
        # A rank without a shard has the whole gradient before its backward pass.
        return step - 1 if training.stage() is Stage.BEFORE_BACKWARD and training.start().is_in_update else step

    @property
    def step_loss(self) -> float:
        """The mean loss over all batches of the last step, or NaN before the first. Identical on every rank."""
        run = self._training.run
        return run.means.get("loss", math.nan) if run else math.nan

    def map_batches(self, function: Callable[[Any], Any], loader: DataLoader[Any]) -> list[Any]:
        """Return ``[function(batch) for batch in loader]`` on every rank, with the batches divided among the ranks.

        The result does not depend on the number of ranks or on failures. Batches are divided between an update and the
        next training batch or epoch. Elsewhere, or while a spare or a joining rank follows the job,
        each rank computes all of them.

        Args:
            function: Runs without gradients, and with the prepared models in ``eval`` mode. It must have no side
                effects. It returns tensors, numbers or strings, which may be in lists, tuples and dicts. Tensors are
                moved to the CPU.
            loader: A loader of a map-style dataset.
        """
        return self._training.map_batches(function, loader)

    @property
    def sync_gradients(self) -> bool:
        """Whether the step's gradient is complete. Read it after :meth:`backward`."""
        require_backward(self._training.stage(), "accelerator.sync_gradients")
        self._training.calls.has_read_progress = True
        return self.gradient_state.sync_gradients

    @property
    def num_processes(self) -> int:
        """The number of shards, whatever the number of ranks."""
        if self._training.collectives.has_whole_sum:
            self._training.warn_script(
                "every rank evaluates all batches, so a sum from accelerator.reduce must not be divided by"
                ' num_processes; pass reduction="mean" instead',
                kind="unknowable",
            )
        if not is_installed(frames.calling_module()):
            self._training.rank_reads.on_num_processes(frames.calling_frame())
        return self._training.num_shards

    @property
    def process_index(self) -> int:
        """0 on the main process, and 1 on all others."""
        if not is_installed(frames.calling_module()):
            self._training.rank_reads.on_process_index(frames.calling_frame())
        if self._training.num_shards > 1:
            self._training.warn_script(
                "accelerator.process_index is 0 on the main process and 1 on all others, so do not select data or seeds"
                " with it; prepare divides the batches, and each batch has its own seed",
                kind="unknowable",
            )
        return 0 if is_first() else 1

    local_process_index = process_index

    @property
    def is_last_process(self) -> bool:
        return is_first()

    @property
    def trackers(self) -> list[Any]:
        return self._training.trackers.active(self._training.run)

    @trackers.setter
    def trackers(self, trackers: list[Any]) -> None:
        self._training.trackers.started = trackers

    def init_trackers(self, project_name: str, config: Any = None, init_kwargs: Any = None) -> None:
        self._training.trackers.configure(project_name, config, init_kwargs or {})

    def prepare(self, *args: Any, device_placement: Any = None) -> Any:
        """Prepare objects. The training loader is the first one that comes with an optimizer, or else the first one."""
        has_optimizer = any(isinstance(each, torch.optim.Optimizer) for each in args)
        has_loader = any(isinstance(each, DataLoader) and not isinstance(each, PreparedLoader) for each in args)
        if has_optimizer and has_loader and not internals.optimizers(self):
            self._training.data = None
            for loader in internals.loaders(self):
                loader.training = None
        return super().prepare(*args, device_placement=device_placement)

    def prepare_model(self, model: Any, device_placement: bool | None = None, evaluation_mode: bool = False) -> Any:
        if not evaluation_mode and model not in internals.models(self):
            self._training.require_unstarted("prepare")
        return super().prepare_model(model, device_placement, evaluation_mode)

    def prepare_optimizer(self, optimizer: Any, device_placement: bool | None = None) -> Any:
        self._training.require_unstarted("prepare")
        prepared = super().prepare_optimizer(optimizer, device_placement)
        prepared.__class__ = PreparedOptimizer
        prepared.calls = self._training.calls
        prepared.stage = self._training.stage
        return prepared

    def prepare_scheduler(self, scheduler: Any) -> Any:
        self._training.require_unstarted("prepare")
        prepared = super().prepare_scheduler(scheduler)
        prepared.__class__ = PreparedScheduler
        prepared.stage = self._training.stage
        return prepared

    def prepare_data_loader(
        self, data_loader: Any, device_placement: bool | None = None, slice_fn_for_dispatch: Any = None
    ) -> Any:
        if isinstance(data_loader, PreparedLoader):
            return data_loader
        training = self._training
        config = self.dataloader_config
        is_placed = self.device_placement if device_placement is None else device_placement
        options = {name: getattr(config, name) for name in ("use_seedable_sampler", "data_seed", "non_blocking")}
        whole = prepare_data_loader(
            data_loader, self.device, put_on_device=is_placed, dispatch_batches=False, **options
        )
        prepared = PreparedLoader(whole, training)
        if training.data is None:
            device = self.device if is_placed else None
            training.data = prepared.training = TrainingData(data_loader, training.num_shards, config, device)
        internals.loaders(self).append(prepared)
        return prepared

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Return the training loader as it is, because it already continues after the last completed step."""
        if getattr(dataloader, "training", None) is None:
            whole = super().skip_first_batches(getattr(dataloader, "whole", dataloader), num_batches)
            return PreparedLoader(whole, self._training)
        if num_batches and not self._training.loaded and not self._training.start().step:
            raise RuntimeError("skip_first_batches can skip only the batches of a checkpoint; call load_state first")
        return dataloader

    @contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        calls = self._training.calls
        was_accumulating = calls.is_accumulating
        calls.is_accumulating = True
        try:
            yield
        finally:
            calls.is_accumulating = was_accumulating

    def backward(self, loss: Tensor, **kwargs: Any) -> None:
        """Add the batch's gradient to the step, and set :attr:`sync_gradients`. Call this once for each batch."""
        self._training.backward(loss, **kwargs)

    def unscale_gradients(self, optimizer: Any = None) -> None:
        if self.gradient_state.sync_gradients:
            super().unscale_gradients(optimizer)

    def clip_grad_norm_(self, parameters: Any, *args: Any, **kwargs: Any) -> Any:
        """Clip the step's gradient and return its norm, or return 0 if it is not complete yet."""
        if not self.gradient_state.sync_gradients:
            return torch.zeros((), device=self.device)
        return super().clip_grad_norm_(parameters, *args, **kwargs)

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None:
        if self.gradient_state.sync_gradients:
            super().clip_grad_value_(parameters, clip_value)

    def gather(self, tensor: Any) -> Any:
        return self._training.collectives.gather(tensor)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        return self._training.collectives.reduce(tensor, reduction)

    def split_between_processes(self, inputs: Any, apply_padding: bool = False) -> Any:
        self._training.collectives.is_whole = True
        return super().split_between_processes(inputs, apply_padding)

    def set_trigger(self) -> None:
        self._training.collectives.set_trigger(self._training.run, self._training.stage())

    def check_trigger(self) -> bool:
        epochs = self._training.epochs
        return not (epochs and epochs.batches.is_in_step) and self._training.collectives.take_trigger()

    def wait_for_everyone(self) -> None:
        """Wait until the main process has reached this call. In the middle of a step, return at once."""
        if epochs := self._training.epochs:
            epochs.check_end()
        if self.gradient_state.sync_gradients and not (epochs and epochs.is_replaying):
            super().wait_for_everyone()

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Add objects with a ``state_dict`` to the state that survives failures, and to :meth:`save_state`."""
        self._training.require_unstarted("register_for_checkpointing")
        super().register_for_checkpointing(*objects)

    def save_state(self, output_dir: Any = None, safe_serialization: bool = True, **kwargs: Any) -> Path:
        """Save a checkpoint in Accelerate's format. Only the main process writes it, and runs the hooks."""
        epochs = self._training.epochs
        options = {"safe_serialization": safe_serialization, **kwargs}
        return self._training.checkpoints.save(output_dir, options, is_replay=bool(epochs and epochs.is_replaying))

    def load_state(self, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        """Load a checkpoint. A new job starts at its step, whereas a job with a state of its own keeps that."""
        training = self._training
        if training.run and not training.epochs:
            training.keep_own_state(training.checkpoints.locate(input_dir))
            return
        training.require_unstarted("load_state")
        if training.has_ended:
            self.wait_for_everyone()
        training.loaded = training.checkpoints.load(input_dir, *args, **kwargs)

    def end_training(self) -> None:
        if epochs := self._training.epochs:
            epochs.end()
            epochs.check_end()
        super().end_training()
