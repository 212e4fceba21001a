"""``Hooks``: the ways in which an adapter can change the training loop."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field


@dataclass
class Hooks:
    """An adapter's callbacks and options. Set them before the loop starts. The defaults are those of a plain loop."""

    # Runs once the backend is connected, before the first action.
    after_connect: Callable[[], None] = lambda: None
    # Runs in the inner loop after each report to the backend, which may have loaded another state.
    after_report: Callable[[], None] = lambda: None
    # The trainer's settings that affect the results. A finished job is refused if one has changed.
    settings: Mapping[str, object] = field(default_factory=dict)
    # Whether the adapter calls `OuterLoop.print_notices` itself.
    prints_notices: bool = False
    # Whether the adapter prints the global batch itself, in terms of its framework's settings.
    prints_batch: bool = False

    # Only a replica group uses this one.

    # Whether all members give their micro-batches the same weight, so that no loss needs scaling.
    has_equal_weights: bool = False

    # Only the host and resident backends use the rest.

    # Runs before a state is loaded, and receives its step.
    before_load: Callable[[int], None] = lambda step: None
    # Returns whether the trainer has received a stop request, which may take effect only later.
    is_stop_pending: Callable[[], bool] = lambda: False
    # Returns whether the data has ended before the planned number of steps. By default, the schedule decides.
    is_exhausted: Callable[[], bool] | None = None
    # Whether an evaluation only makes the ranks wait for each other. Of the evaluator, only `finish` is then called.
    is_evaluation_empty: bool = False
