"""``Backend``: the interface between the training loop and the place that keeps its state safe."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import ClassVar, Literal

from torch import Tensor

from muster._host.rank import Endpoint, ShardResult
from muster._loop.actions import Action
from muster._loop.step import Step
from muster._state.protection import Baseline

# The point in a step at which a program has left its loop. The values are part of the wire protocol.
ExitPoint = Literal["before_update", "after_update", "invalid"]


class Backend(ABC):
    """Speaks a rank's protocol: reduces the gradients, saves and loads the state, and says what to do next.

    The implementations are ``HostBackend``, ``ResidentBackend`` and ``GroupBackend``.
    """

    # Whether a step can still be completed after the program has left its loop.
    supports_break: ClassVar[bool]

    @abstractmethod
    def connect(self) -> Endpoint:
        """Prepare the state and the data for the job, and return the connection to it."""

    @abstractmethod
    def create_step(self) -> Step:
        """Return the inner loop, which passes its gradients to this backend. Called once, after :meth:`connect`."""

    @abstractmethod
    def next_action(self, result: ShardResult | None = None) -> Action:
        """Report a shard's result, or else the program's status, and wait until the loop has something to do.

        Reductions, evaluations, checkpoints and loads all happen within this call.
        """

    @abstractmethod
    def before_save(self) -> None:
        """End the program's update, before the loop saves the state."""

    @abstractmethod
    def after_save(self) -> None:
        """Prepare the report of the update that the loop has saved."""

    @abstractmethod
    def detach(self) -> None:
        """Keep the program's further changes out of the saved state."""

    @abstractmethod
    def reattach(self) -> None:
        """Load the saved state, which discards the changes since :meth:`detach`."""

    @abstractmethod
    def protecting_parameters(self, baseline: Baseline) -> AbstractContextManager[None]:
        """Return a context that undoes or refuses changes to the parameters."""

    @abstractmethod
    def gradient_norm(self, parameters: Sequence[Tensor]) -> float:
        """Return the 2-norm of the reduced gradients, including the parts that other processes hold."""

    @abstractmethod
    def leave_loop(self, point: ExitPoint) -> None:
        """Prepare for a program that may exit without asking for another action."""

    @abstractmethod
    def close(self) -> None:
        """Release the resources of the loop, after ``Finish``. The program can still use its models."""
