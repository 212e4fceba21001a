"""``Trainer``: Lightning's trainer, whose ``fit`` loop is a ``Run``."""

import socket
from abc import ABCMeta
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial, wraps
from importlib import import_module
from typing import Any

from lightning.pytorch import LightningModule, __version__
from lightning.pytorch import Trainer as StockTrainer
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.combined_loader import CombinedLoader
from lightning.pytorch.utilities.model_helpers import is_overridden

from muster._adapter import shard_rank
from muster._checks.versions import warn_if_untested
from muster._host.rank import Rank
from muster._host.relaunch import require_ranks, second_call_error
from muster._loop.barrier import BARRIER
from muster._plan import launch_plan
from muster._run import require_at_least
from muster._types import StateDict
from muster.lightning import _internals as internals
from muster.lightning._mode import choose_launch_mode
from muster.lightning._outputs import Outputs, adopt_initial_rank
from muster.lightning._packages import PACKAGE, needs_standalone_trainer
from muster.lightning._record import JobRecord, lock_folder_choices
from muster.lightning._support import check_fit, check_replacements

_DEFAULT_SHARDS = 8
_MAX_DEFAULT_SHARDS = 64

warn_if_untested(PACKAGE, __version__, "2.2.5", "2.6.6")
adopt_initial_rank()
BARRIER.open()


class _TrainerType(ABCMeta):
    """Creates the trainer for the package that the script uses. A ``__new__`` would hide the options from a CLI."""

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        if cls is Trainer and needs_standalone_trainer(kwargs):
            return import_module("muster.pytorch_lightning").Trainer(*args, **kwargs)
        return super().__call__(*args, **kwargs)


class Trainer(StockTrainer, metaclass=_TrainerType):
    """A Lightning ``Trainer`` whose ``fit`` survives failures, with the same results on any number of ranks."""

    def __init__(self, *, shards: int | None = None, reserve_bytes: int | None = None, **kwargs: Any) -> None:
        """Create a trainer. Lightning's own arguments keep their meaning on a single device.

        Args:
            shards: The number of shards per step, unless ``muster run --shards`` sets it. It limits the number
                of ranks. The default is ``accumulate_grad_batches`` if that exceeds 1, and otherwise 8.
            reserve_bytes: The space for outputs and metric states that are collected during a training epoch. The
                default is 16 MiB if the module or a callback has a list, a dict or a large metric.
        """
        with self._constructing(kwargs, shards=shards, reserve_bytes=reserve_bytes) as kwargs:
            # `LightningCLI` follows this call in the source to find the other options.
            super().__init__(**kwargs)

    @contextmanager
    def _constructing(
        self, kwargs: dict[str, Any], shards: int | None = None, reserve_bytes: int | None = None
    ) -> Iterator[dict[str, Any]]:
        """Enclose Lightning's constructor, and yield its arguments. ``--adapt`` uses this too."""
        # Lightning derives the PL_TRAINER_* variable names from the constructor's signature, which `**kwargs` hides.
        kwargs = {**vars(internals.options_from_environment(StockTrainer)), **kwargs}
        self._launch_mode = mode = choose_launch_mode()
        shards = mode.choose_shards(shards)
        mode.place(kwargs)
        self._fit_type = mode.fit_type()
        checkpoints_type = mode.checkpoints_type()
        require_at_least(1, shards=shards)
        yield kwargs
        self._shards = shards
        self._reserve_bytes = reserve_bytes
        self._deterministic = kwargs.get("deterministic") is not False
        with lock_folder_choices():
            self._record = JobRecord(self.default_root_dir)
            internals.root_folder.set(self, self._record.root)
            self._checkpoints = checkpoints_type(self, self._record)
            mode.replace_strategy(self, self._checkpoints)
            self._outputs = Outputs(self, self._record)
            self._outputs.choose_folders()
            self._checkpoints.choose_folders()
        internals.replace_prepare_data(self, self._prepare)
        self.fit_loop: internals.FitLoop = _Loop(self.fit_loop)
        if launch_plan().is_on_rank:
            # The rank handles stop signals: it finishes the step, and saves a checkpoint.
            internals.disable_signal_handlers(self)

    @wraps(StockTrainer.fit)
    def fit(self, model: Any, *args: Any, **kwargs: Any) -> None:
        self._launch_mode.check_module(model)
        if Rank.is_connected:
            raise second_call_error("fit()", handover="save_checkpoint and load_from_checkpoint")
        self._launch_mode.begin_fit()
        super().fit(model, *args, **kwargs)
        if Rank.is_connected:
            self._launch_mode.end_fit(self)

    def save_checkpoint(self, filepath: Any, weights_only: bool | None = None, storage_options: Any = None) -> None:
        """Save a Lightning checkpoint. Call this on all ranks; one of them writes the file."""
        if self.model is None:
            raise AttributeError("there is no model to save: call fit, validate, test or predict first")
        self._checkpoints.save(filepath, weights_only, storage_options)

    @property
    def world_size(self) -> int:
        """The number of processes whose batches make up a step. Scripts scale batch sizes and learning rates by it."""
        return super().world_size * self._launch_mode.num_groups

    @property
    def num_devices(self) -> int:
        """The number of devices per node. With ``--adapt``, its product with ``num_nodes`` is ``world_size``."""
        return self._launch_mode.num_devices(self, stock=super().num_devices)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any] | None:
        """The arguments of ``DistributedSampler``. With ``--adapt``, ``fit`` divides the data among all shards."""
        return self._launch_mode.sampler_options(self, stock=super().distributed_sampler_kwargs)

    @property
    def _num_shards(self) -> int:
        per_step = self.accumulate_grad_batches
        return self._shards or (min(per_step, _MAX_DEFAULT_SHARDS) if per_step > 1 else _DEFAULT_SHARDS)

    def _run(self, model: LightningModule, ckpt_path: Any = None, **kwargs: Any) -> Any:
        if self.state.fn == TrainerFn.FITTING:
            if launch_plan().is_trial:
                ckpt_path = None
            # Store the initial `ckpt_path`, so that a restart does not pick up a checkpoint that this run has written.
            ckpt_path = self._record.get_or_choose("ckpt_path", lambda: ckpt_path and str(ckpt_path))
        return super()._run(model, ckpt_path=ckpt_path, **kwargs)

    def _run_stage(self) -> Any:
        if self.state.fn == TrainerFn.FITTING:
            check_replacements(self)
        return super()._run_stage()

    def _prepare(self) -> None:
        """Replace Lightning's ``prepare_data``, which is the first call after the module's callbacks are added."""
        if self.state.fn == TrainerFn.FITTING:
            check_fit(self)
            if not launch_plan().is_on_rank:
                # If launched in torchrun mode, the process exits here, before it downloads data or creates a log
                # directory.
                require_ranks(self._num_shards, is_default=self._shards is None)
            self._checkpoints.choose_folders()
        hooks = [internals.call_datamodule_hook, internals.call_module_hook]
        for owner, call_hook in zip([self.datamodule, self.lightning_module], hooks, strict=True):
            if owner is not None and is_overridden("prepare_data", owner):
                machine = socket.gethostname() if owner.prepare_data_per_node else "any machine"
                key = f"prepare_data of {type(owner).__name__} on {machine}"
                self._record.run_once(key, partial(call_hook, self, "prepare_data"))
        shard_rank.initialize_group()


class _NoOpFetcher:
    """A data fetcher that reads nothing. Lightning's would start loader workers, and consume a batch of a stream."""

    def setup(self, loader: CombinedLoader) -> None:
        # A combined loader has a length only while it has an iterator.
        internals.attach_idle_iterator(loader)

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def teardown(self) -> None:
        pass


class _Loop(internals.FitLoop):
    """The fit loop. It keeps Lightning's data setup and epoch hooks, and leaves the iteration to :class:`Fit`."""

    def __init__(self, original: internals.FitLoop) -> None:
        super().__init__(original.trainer, original.min_epochs, original.max_epochs)
        self.epoch_loop = original.epoch_loop

    @property
    def _data_fetcher(self) -> _NoOpFetcher:
        return _NoOpFetcher()

    @_data_fetcher.setter
    def _data_fetcher(self, _: object) -> None:
        pass

    def run(self) -> None:
        trainer = self.trainer
        self.setup_data()
        if internals.combined_loader(self) is not None and self.max_batches:
            trainer._fit_type(trainer, trainer._checkpoints, trainer._outputs).run()

    def on_save_checkpoint(self) -> StateDict:
        # A stateful loader is never iterated, so its state would be misleading.
        return {}
