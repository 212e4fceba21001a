"""``RunContext``: the data that the outer loop, the inner loop and the backend share."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from muster._checks.warnings import Warnings
from muster._data.phases import PhaseSchedule
from muster._host.seeds import seed_in_loop
from muster._loop.evaluation import ON_REQUEST, DatasetEvaluator, Evaluation
from muster._loop.first_rank import FirstRank
from muster._loop.hooks import Hooks
from muster._loop.identity import Identity
from muster._loop.variables import LoopVariables
from muster._reduction.counters import Counters
from muster._state.state import State
from muster._tensors.host_reads import HostReads

if TYPE_CHECKING:
    from muster._probe.recorder import Recorder

# Values in place of a shard number, which seed the code outside the inner loop.
BEFORE_INNER_LOOP_SEED = -1
BETWEEN_PHASES_SEED = -2
_AFTER_EVALUATION_SEED = -3


@dataclass(frozen=True)
class RunSettings:
    """The arguments of a run, with their defaults. A job may replace the number of shards and ``not_finite``."""

    seed: int
    has_explicit_seed: bool
    num_shards: int
    has_explicit_shards: bool
    not_finite: str
    is_deterministic: bool
    # Whether gradients and metrics are added up, instead of averaged.
    is_summed: bool


class RunContext:
    """A run's settings and progress, with the operations on them that are the same for every backend."""

    def __init__(
        self, state: State, warnings: Warnings, first_rank: FirstRank, settings: RunSettings, counters: Counters
    ) -> None:
        self.state = state
        self.counters = counters
        self.warnings = warnings
        self.first_rank = first_rank
        self.settings = settings
        self.schedule = PhaseSchedule(state.position)
        self.reads = HostReads()
        self.hooks = Hooks()
        self.evaluation: Evaluation | None = None
        # None under a trainer. The adapter of Accelerate sets it when the script's loop begins.
        self.variables = LoopVariables(state, state.variables, warnings, first_rank) if state.variables else None
        # None in a single process, which never resumes.
        self.identity: Identity | None = None
        # Set only under `muster check` and `muster diff`.
        self.probe: Recorder | None = None
        # Lets a backend derive further seeds.
        self.after_seed: Callable[[], None] | None = None
        # The number of completed steps.
        self.step = 0
        self.is_stopping = False
        # Whether the first phase's `begin` is running.
        self.is_beginning = False

    def begin_job(self) -> bool:
        """Run the first phase's ``begin`` in a job that has no state. Returns whether there is such a function."""
        begin = self.schedule.phases[0].begin
        if begin is None:
            return False
        self.is_beginning = True
        # The processes that get the state from this one would keep their own frozen parameters.
        with self.state.keeping_frozen():
            begin()
        self.is_beginning = False
        if self.variables:
            self.variables.end_step(self.step)
        return True

    def seed(self, shard: int, micro_batch: int = 0) -> None:
        """Seed from the run's seed, the step and the shard. After the last shard, all ranks use the same seed."""
        step = self.step + self.schedule.num_skipped
        key = (self.settings.seed * 1_000_003 + step) * 1_000_003 + shard + micro_batch * 2_654_435_761
        seed_in_loop(key % (1 << 62))
        if self.after_seed:
            self.after_seed()

    def seed_evaluation(self, *, num_shards: int, chunk: int) -> None:
        """Seed for a chunk of the validation set. Its number follows those of the shards and the update."""
        self.seed(num_shards + 1 + chunk)

    def combine_evaluation(self, payloads: list[bytes]) -> dict[str, float]:
        """Return the metrics of the validation set, given the results of all chunks."""
        assert self.evaluation is not None
        metrics = self.evaluation.combine(payloads)
        evaluator = self.evaluation.evaluator
        if isinstance(evaluator, DatasetEvaluator) and evaluator.compute_metrics is None and evaluator.num_chunks > 1:
            self.warnings.check_metric_names(metrics, "pass compute_metrics to run.evaluate")
        return metrics

    def finish_evaluation(self, metrics: dict[str, float]) -> None:
        """Let the evaluator act on the metrics, and save them with the state."""
        assert self.evaluation is not None
        position = self.state.position
        self.state.evaluation = metrics
        if self.variables:
            self.variables.after_evaluation(self.step)
        if self.probe:
            self.probe.record_evaluation(self.step, metrics)
        # After a failure, the ranks that have already finished an evaluation repeat it with those that have not.
        if self.evaluation.every == ON_REQUEST and position.get("evaluated") != self.step:
            position["evaluated"] = self.step
            self.seed(_AFTER_EVALUATION_SEED)
            self.evaluation.evaluator.finish(metrics)
        position.pop("evaluate", None)
        self.state.save()
