"""The actions that a backend returns to the training loop."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass
class Compute:
    """Run the inner loop over these shards. A host assigns one at a time."""

    shards: Sequence[int]
    # The rank's JSON instructions for an audit, or for a reduction on the device.
    plan: Mapping[str, Any] | None = None


@dataclass
class Update:
    """End the inner loop: the gradients of all shards have been reduced."""

    # The encoded results of each shard. A replica group keeps them with its mean gradient instead.
    payloads: Sequence[bytes] = ()
    # Whether the rank expects to take a checkpoint after this update.
    precedes_checkpoint: bool = False
    # The norm of the mean gradient, if the host has measured it.
    gradient_norm: float | None = None


class Seek:
    """Find the place in the data again: the backend has loaded a state, which may be at another step or phase."""


class Finish:
    """End training."""


Action = Compute | Update | Seek | Finish
