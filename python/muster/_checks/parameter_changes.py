"""Finds out whether the inner loop changes parameters, and whether the result depends on the micro-batch.

A constraint such as a clamp leaves the same values after every micro-batch, on every rank. A decay does not, once a
rank computes two micro-batches. Version counters miss both, because they go through ``.data``.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from muster._plan import launch_plan
from muster._results import Results
from muster._scan.digests import tensor_digests
from muster._tensors.dtensor import local

_TOPIC = "changed parameters"
# Repeating a constraint on a norm changes the last bits.
_NORM_TOLERANCE = 1e-6


class ParameterChanges:
    """The changes since the start of one step, in this process."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._initial = tensor_digests(parameters)
        # The norm of each changed parameter, by its index.
        self._norms: dict[int, float] = {}
        # This covers all parameters, because a process that restarts within a step may find them already changed.
        self._checksum = hash(tuple(self._initial))

    @property
    def has_any(self) -> bool:
        """Whether :meth:`describe` has found a change."""
        return bool(self._norms)

    def describe(self) -> dict[str, str]:
        """Return the finding that :func:`have_different_parameters` compares. Call this after a micro-batch."""
        digests = tensor_digests(self._parameters)
        changed = [index for index, digest in enumerate(digests) if digest != self._initial[index]]
        norms = {index: _norm(self._parameters[index]) for index in changed}
        is_repeated = norms.keys() == self._norms.keys() and all(
            math.isclose(norm, self._norms[index], rel_tol=_NORM_TOLERANCE) for index, norm in norms.items()
        )
        if not is_repeated:
            self._norms = norms
            self._checksum = hash(tuple(digests))
        # The members of a replica group hold different parts of the model, and a check may leave out the tables.
        # A group of one needs no process group.
        has_members = launch_plan().is_in_group and torch.distributed.is_initialized()
        position = torch.distributed.get_rank() if has_members else 0
        return {f"{_TOPIC} {position} {len(self._parameters)}": str(self._checksum)}


def is_description(topic: str) -> bool:
    """Return whether a finding comes from :meth:`ParameterChanges.describe`."""
    return topic.startswith(_TOPIC)


def have_different_parameters(results: Sequence[Results]) -> bool:
    """Return whether two micro-batches of a step have left different parameters."""
    findings = {finding for result in results for finding in result.warnings.items() if is_description(finding[0])}
    return len(findings) > len(dict(findings))


def _norm(parameter: Tensor) -> float:
    return float(torch.linalg.vector_norm(local(parameter).detach().abs().float()))
