"""The public training loop API: ``Run``.

A training loop has two levels. The outer loop iterates over the steps from ``Run.steps``. The inner loop iterates over
the micro-batches of a step that this process computes.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

import torch

from muster._checks.devices import require_assigned_gpus
from muster._checks.megatron import reject_megatron
from muster._checks.sharded_models import check_sharding
from muster._checks.versions import warn_if_torch_is_untested
from muster._checks.warnings import Warnings
from muster._data.phases import Phase, Steps, create_source
from muster._data.sources import LoaderSource
from muster._data.stream_source import StreamSource
from muster._host import kept_rank, startup
from muster._host.determinism import choose_determinism
from muster._host.drawn_seeds import SEED_WATCH
from muster._host.relaunch import default_shards, expect_run, is_relaunch_expected, require_ranks
from muster._host.seeds import seed_of_job, seed_of_script
from muster._loop.backend import Backend
from muster._loop.context import RunContext, RunSettings
from muster._loop.evaluation import AT_END, ON_REQUEST, ComputeMetrics, DatasetEvaluator, Measure
from muster._loop.first_rank import FirstRank
from muster._loop.handshake import negotiate_backend
from muster._loop.outer import OuterLoop
from muster._loop.step import Step
from muster._plan import launch_plan
from muster._reduction.counters import Counters
from muster._state.moving_average import protect_from_swaps
from muster._state.optimizers import reject_wrappers
from muster._state.state import State, Unfreezable
from muster._tensors import traversal
from muster._tensors.clipping import clip_gradients


class Run:
    """Training state that survives a process crash.

    Args:
        *parts: The models, their optimizers, and any other objects with a ``state_dict``, such as schedulers.
        seed: The seed for the sample order and for randomness within a step, such as dropout. The default is the one
            that the script has passed to ``torch.manual_seed``, or else 0. A job keeps the seed that it started with.
        shards: The number of shards that each batch is split into, unless ``muster run --shards`` sets it. Each is
            like one process of DDP. The default is one per rank of the job's first launch, and 1 under plain
            ``python``. Set it to get bitwise-identical results from any number of ranks up to this one.
        not_finite: The action when a gradient contains NaN or infinity, unless the job sets ``train.not_finite``:
            ``"stop"`` with an error, or ``"skip"`` the update. With a ``GradScaler``, the scaler decides.
        reserve_bytes: Additional space for :attr:`state` and other Python objects that grow during training.
        unfreeze: The modules or parameters that are frozen at first but trained later, or that are added to an
            optimizer later. Unlike other frozen parameters, they use memory and bandwidth from the start.
        deterministic: Whether to turn on deterministic algorithms for a model on a GPU, unless the job sets
            ``train.deterministic``. They can be slower, especially for attention, and some operations have none.
            Without them, results vary from run to run.
        data_mesh: Under ``muster run --group-size``, the ``DeviceMesh`` over which each shard's samples are split,
            which is the one passed to ``fully_shard``, or has the processes of ``DistributedDataParallel``. Without it,
            all members of a replica group get the same samples.
        reduce: How the gradients and logged metrics of a step's micro-batches are combined: ``"mean"``, or ``"sum"``
            for losses that are already divided by a count of the whole step, such as one of :attr:`Step.counts`.
        counters: The buffers to which the inner loop only adds, such as a router's tokens per expert. After the inner
            loop, each has the increases of all shards. This needs ``reduce="sum"``.
    """

    # The class of the state outside a replica group. An adapter may replace it.
    _state_type: ClassVar[type[State]] = State
    # An adapter's own default for the number of shards.
    _default_shards: int | None = None

    def __init__(
        self,
        *parts: Any,
        seed: int | None = None,
        shards: int | None = None,
        not_finite: str = "stop",
        reserve_bytes: int = 0,
        unfreeze: Unfreezable | Iterable[Unfreezable] = (),
        deterministic: bool = True,
        data_mesh: Any = None,
        reduce: str = "mean",
        counters: Iterable[torch.Tensor] = (),
    ) -> None:
        counters = list(counters)
        if reduce not in ("mean", "sum"):
            raise ValueError(f'reduce must be "mean" or "sum", got {reduce!r}')
        if counters and reduce != "sum":
            raise ValueError('counters are added up with the gradients, so they need reduce="sum"')
        if not_finite not in ("stop", "skip"):
            raise ValueError(f'not_finite must be "stop" or "skip", got {not_finite!r}')
        require_at_least(1, shards=shards)
        require_at_least(0, reserve_bytes=reserve_bytes)
        chosen_shards = shards or self._default_shards
        expect_run()
        if is_relaunch_expected():
            # Do not wait for the loop, so that the code after this call runs only once.
            require_ranks(chosen_shards)
        startup.record_exit("training")
        own_seed = seed_of_script()
        SEED_WATCH.finish(own_seed, run_seed=seed)
        warn_if_torch_is_untested()
        check_sharding(parts, data_mesh)
        reject_megatron(parts)
        reject_wrappers(parts)

        # The launcher decides whether this is a replica group. If not, the host later chooses one of its two backends.
        self._warnings = Warnings()
        if launch_plan().is_in_group:
            # These modules need a recent PyTorch.
            from muster._groups.backend import GroupBackend
            from muster._groups.membership import Membership

            self._membership = Membership(parts, reserve_bytes, unfreeze, data_mesh, self._warnings)
            state: State = self._membership.state
            self._first_rank: FirstRank = self._membership.first_group
            create_backend: Callable[[RunContext], Backend] = partial(GroupBackend, self._membership)
            own_seed = self._membership.members.gather("muster.Run", own_seed)[0]
        else:
            state = self._state_type(parts, reserve_bytes, unfreeze)
            self._first_rank = FirstRank(state, self._warnings)
            create_backend = negotiate_backend

        protect_from_swaps(state._weights)
        require_assigned_gpus(
            parameter.device for module in state.modules for parameter in traversal.parameters(module)
        )
        is_deterministic = choose_determinism(by_argument=deterministic, computes_on_device=state.computes_on_device)

        self._state = state
        settings = RunSettings(
            seed=seed_of_job(own_seed) if seed is None else seed,
            has_explicit_seed=seed is not None,
            num_shards=chosen_shards or default_shards(),
            has_explicit_shards=shards is not None,
            not_finite=not_finite,
            is_deterministic=is_deterministic,
            is_summed=reduce == "sum",
        )
        self._context = RunContext(state, self._warnings, self._first_rank, settings, Counters(state.buffers, counters))
        self._schedule = self._context.schedule
        self._loop = OuterLoop(self._context, create_backend)

    @property
    def step(self) -> int:
        """The number of completed steps."""
        return self._context.step

    @step.setter
    def step(self, step: int) -> None:
        self._context.step = step

    @property
    def state(self) -> dict[str, Any]:
        """A dict for your own values, such as the best loss. It is saved with the model, and survives failures.

        Set initial values before :meth:`steps`, which replaces them when it resumes. Change them identically on all
        ranks, outside the inner loop. Values may be numbers, strings, tensors, and lists or dicts of them.
        """
        return self._state.values

    @state.setter
    def state(self, values: Mapping[str, Any]) -> None:
        self._state.values = dict(values)

    @property
    def means(self) -> dict[str, float]:
        """Batch means of the metrics passed to :meth:`log` in the last inner loop. Identical on every rank."""
        return self._state.means

    @property
    def evaluation(self) -> dict[str, float]:
        """Metrics of the last evaluation on the validation set. Identical on every rank."""
        return self._state.evaluation

    @property
    def is_first(self) -> bool:
        """Whether this process is the first rank (rank 0). Use it to print and write files from one rank only."""
        return kept_rank.note_answer(self._first_rank.is_first)

    @property
    def in_first_group(self) -> bool:
        """Whether this process is in the replica group of the first rank. Without groups, this equals :attr:`is_first`.

        Use it for code that should run once but needs collectives, such as ``full_tensor()``.
        """
        return self._first_rank.in_first_group

    @property
    def num_shards(self) -> int:
        """The same as :attr:`Step.num_shards`, which is also the number of streams. It is known before the loop."""
        if launch_plan().is_in_group:
            settings = self._membership.settings
            return settings.num_shards * (1 if settings.is_elastic else self._membership.members.data_size)
        return launch_plan().num_shards or self._context.settings.num_shards

    @property
    def is_replay(self) -> bool:
        """Whether this process repeats a job's steps, as in ``muster replay`` and ``muster check``.

        The ``begin`` of the first phase must then load what it loaded at first, and not the job's later checkpoints.
        """
        plan = launch_plan()
        return plan.replay is not None or plan.is_trial or plan.branch_step == 0

    def log(self, **values: float | torch.Tensor) -> None:
        """Record metrics, such as ``loss``, for the current micro-batch. :attr:`means` has their batch means."""
        if self._current is None:
            raise RuntimeError("run.log applies to the current micro-batch: call it in the inner loop")
        self._current._log(values)

    def clip_grad_norm_(self, parameters: torch.Tensor | Iterable[torch.Tensor], max_norm: float) -> torch.Tensor:
        """Clip the 2-norm of the gradients, and return their norm before clipping. Call this after the inner loop.

        Unlike with ``torch.nn.utils.clip_grad_norm_``, the norm is bitwise identical however the gradients are sharded,
        which ``--elastic-group`` requires. In a replica group, every member must call this, and the norm covers the
        parameters of all members, such as all stages of a pipeline.
        """
        require_at_least(0, max_norm=max_norm)
        if self._current is None or self._current._is_inner_loop_pending:
            raise RuntimeError("call run.clip_grad_norm_ in the outer loop, after the inner loop")
        tensors = [parameters] if isinstance(parameters, torch.Tensor) else list(dict.fromkeys(parameters))
        norm = self._loop.backend.gradient_norm(tensors)
        clip_gradients(tensors, norm, max_norm)
        return torch.tensor(norm, dtype=torch.float32)

    def stop(self) -> None:
        """End training after the current step, on all ranks. It is enough if one rank calls this.

        The final evaluation runs, a checkpoint is saved, the loop ends, and the job counts as completed.
        """
        self._loop.request_stop()

    def evaluate(
        self,
        dataset: Any,
        measure: Measure,
        every: int | str | None,
        batch_size: int = 256,
        compute_metrics: ComputeMetrics | None = None,
    ) -> None:
        """Schedule evaluation on a validation set. Call this once, before :meth:`steps`.

        Each batch is evaluated by one of the ranks. :attr:`evaluation` has the metrics of the whole dataset.

        Args:
            dataset: The validation set, or a loader with its own batch size.
            measure: A function that takes a batch and returns means over its samples, such as ``{"accuracy": 0.9}``.
                It runs with the models in ``eval()`` mode and gradients disabled.
            every: The number of steps between evaluations, or ``"epoch"``. The last step is evaluated too. With None,
                only :meth:`request_evaluation` starts one.
            batch_size: The number of samples per call to ``measure``.
            compute_metrics: A function for metrics that are not means over samples, such as F1. If it is given,
                ``measure`` returns tensors or lists, such as predictions and labels. This function receives them
                concatenated in dataset order, and returns the metrics.
        """
        if isinstance(every, str) and every != "epoch":
            raise ValueError(f'every must be a number of steps or "epoch", got {every!r}')
        interval = AT_END if isinstance(every, str) else every
        require_at_least(1, every=interval, batch_size=batch_size)
        evaluator = DatasetEvaluator(dataset, measure, batch_size, compute_metrics)
        self._loop.set_evaluator(evaluator, every=interval or ON_REQUEST, every_epoch=every == "epoch")

    def request_evaluation(self) -> None:
        """Evaluate after the current step, in addition to the schedule. Call this after the inner loop."""
        if self._context.evaluation is None:
            raise RuntimeError("there is no validation set: call run.evaluate before run.steps")
        if self._current is None or self._current._is_inner_loop_pending:
            raise RuntimeError("call run.request_evaluation in the outer loop, after the inner loop")
        self._state.position["evaluate"] = True

    def on_first(self, callback: Callable[[], None], collective: bool = False) -> None:
        """Register a function that runs whenever this process becomes rank 0.

        It runs at the start, after a restart, and when this process replaces a failed rank 0, always before the next
        update. Use it to open an experiment tracker, or to write a file that the failed rank may not have written. It
        must not change the training state. With ``collective``, it runs on all members of a replica group whenever that
        group becomes the first, so it may use collectives, as a sharded checkpoint does.
        """
        self._first_rank.add_callback(callback, is_collective=collective)

    def stream_position(self, shard: int) -> Any:
        """Return the position of a shard's :class:`Stream` after the last inner loop, for your own checkpoint.

        That is the stream's ``state_dict`` if it has one, and otherwise the number of its used micro-batches.
        Once the streams have ended an epoch, it is a dict with that position and the epoch. Every process knows the
        positions of all shards.
        """
        source = self._schedule.phases[self._schedule.number].source if self._loop.has_started else None
        if not isinstance(source, StreamSource):
            raise RuntimeError("run.stream_position needs a muster.Stream whose loop has started")
        if not 0 <= shard < source.num_shards:
            raise IndexError(f"run.stream_position got shard {shard}, but the job has {source.num_shards}")
        return source.position_of(self._loop.cursor, shard)

    def start_at(self, step: int, positions: Sequence[Any]) -> None:
        """Continue from your own checkpoint. Call this in the ``begin`` function of :meth:`steps`.

        Args:
            step: The number of steps of ``count`` that the checkpoint has completed. :attr:`step` still starts at 0.
            positions: The result of :meth:`stream_position` for each shard, or 0 to start its stream over.
        """
        if not self._context.is_beginning:
            raise RuntimeError("call run.start_at in the function that you pass to run.steps as begin")
        require_at_least(0, step=step)
        self._schedule.start_at(step, positions)

    def export(self, path: str | os.PathLike[str]) -> None:
        """Save the model weights to a ``.safetensors`` file. Only rank 0 writes the file.

        Tensor names are the ``state_dict`` keys. With several models, they are prefixed with the model index (``0.``).
        In a replica group, every member must call this.
        """
        # While completed phases are being skipped, the models already hold the weights of a later phase.
        if not self._loop.is_skipping_phases:
            self._first_rank.export(path)

    def steps(
        self,
        dataset: Any = None,
        batch_size: int | None = None,
        epochs: float | None = None,
        num_workers: int | None = None,
        *,
        count: int | None = None,
        accumulate: int | None = None,
        micro_batch_size: int | None = None,
        batches_per_epoch: int | None = None,
        rounds: Iterable[Any] = (None,),
        begin: Callable[[], None] | None = None,
        workers: int | None = None,
    ) -> Steps[Step]:
        """Iterate over the remaining training steps. Leaving the loop with ``break`` ends training on all ranks.

        For several training phases, each with its own loop, call this once for each before the first loop, and then
        iterate over the results in order.

        Args:
            dataset: A map-style dataset, a ``DataLoader`` or a wrapper around one, or a :class:`Stream`. Without one,
                the inner loop yields shard numbers.
            batch_size: The global batch size: the number of samples per step across all ranks. A loader has its own.
            epochs: The total number of epochs, which may be fractional unless the data is streamed.
            num_workers: The number of loader processes, which prefetch samples, by default the loader's own. Does not
                affect the results.
            count: The number of steps, whatever ``accumulate`` is. Several ``rounds`` count as one. With ``epochs``,
                the limit that is reached first applies.
            accumulate: The number of consecutive batches of a loader or stream that form the batch of one step.
            micro_batch_size: The maximum number of samples in one iteration of the inner loop. Larger shards are split.
            batches_per_epoch: The maximum number of batches that an epoch takes from a loader or stream.
            rounds: The names of several steps on each batch, such as ``("D", "G")``. See :attr:`Step.round`.
            begin: Runs when this phase begins, but not on resuming in it. In the first phase, it runs only while the
                job has no state, so it can load your own checkpoint. Other ranks may get their state from those that
                ran it.
            workers: An older name for ``num_workers``.
        """
        if self._loop.has_started:
            raise RuntimeError(
                "run.steps was already called and its loop has started; use one loop for all epochs, or for several"
                " phases, call run.steps for all of them first: `a = run.steps(...); b = run.steps(...)`"
            )
        if epochs is None and count is None:
            raise TypeError("run.steps needs the length of the run: pass epochs, or count for a number of steps")
        if workers is not None:
            if num_workers is not None:
                raise TypeError("run.steps got both num_workers and its older name, workers; pass only num_workers")
            num_workers = workers
        rounds = list(rounds)
        require_at_least(0, epochs=epochs, count=count, num_workers=num_workers)
        sizes = {"accumulate": accumulate, "micro_batch_size": micro_batch_size, "batches_per_epoch": batches_per_epoch}
        require_at_least(1, batch_size=batch_size, rounds=len(rounds), **sizes)
        number = len(self._schedule.phases)
        # Each phase gets its own seed, so that phases on the same data are shuffled differently.
        seed = self._context.settings.seed + (number << 20)
        source = create_source(dataset, seed, batch_size=batch_size, num_workers=num_workers, keep_whole=False, **sizes)
        # An adapter passes a source, and its stock trainer leaves out the same batches.
        if isinstance(source, LoaderSource) and source is not dataset:
            source.on_truncated = self._refuse_truncation
        limits = [count, None if epochs is None else source.num_batches(epochs)]
        num_batches = min((limit for limit in limits if limit is not None), default=None)
        self._schedule.add(Phase(source, epochs, num_batches, rounds, begin))
        return Steps(self._loop.steps(number), self._loop.on_early_exit)

    @property
    def _current(self) -> Step | None:
        return self._loop.current

    def _refuse_truncation(self, epoch: int) -> None:
        self._warnings.refuse(
            "truncated-epoch",
            f"the DataLoader's sampler yields more batches than its length in epoch {epoch + 1}, and those would be"
            " left out; to read them all, return an upper bound from its __len__",
        )


def require_at_least(minimum: int, **values: float | None) -> None:
    """Raise an error that names the first argument below ``minimum``. None is allowed."""
    for name, value in values.items():
        if value is not None and not value >= minimum:
            raise ValueError(f"{name} must be at least {minimum}, got {value}")
