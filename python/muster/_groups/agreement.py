"""Checks that the members of a replica group hold one consistent model."""

import zlib
from typing import Any

import torch

from muster._checks.warnings import Warnings
from muster._groups.members import Members
from muster._groups.state import GroupState, checksums
from muster._plan import launch_plan
from muster._serialize import dumps
from muster._tensors.dtensor import local


class Agreement:
    """Compares the values that several members hold. Creating one and all its methods are collectives."""

    def __init__(self, state: GroupState, members: Members) -> None:
        self._state = state
        self._members = members
        parts = state.layout.parts
        copies = [name for name, _ in state.parameters if not parts[name].is_owned]
        names = set().union(*members.gather("run.steps", copies))
        self._replicated = [(name, parameter) for name, parameter in state.parameters if name in names]
        self._keys = members.gather("run.steps", [(name, parts[name].offsets) for name, _ in self._replicated])

    def check(self, is_stopping: bool) -> bool:
        """Raise an error if members have diverged, before their state is copied. Returns whether any is stopping."""
        state = self._state
        objects = {"run.state": zlib.crc32(dumps(state.values)), state.stage: state.checksum}
        own = is_stopping, objects, checksums([parameter for _, parameter in self._replicated])
        stops, all_objects, all_checksums = zip(*self._members.gather("the end of a step", own), strict=True)
        known: dict[Any, int] = {}
        for position, keys in enumerate(self._keys):
            for key, checksum in zip(keys, all_checksums[position], strict=True):
                if known.setdefault(key, checksum) != checksum:
                    raise RuntimeError(
                        f"the members of the replica group have different copies of {key[0]}; initialize it alike, and"
                        " if data_mesh gives them different samples, let fully_shard average its gradient"
                    )
            # A trainer records a stop in its own state, possibly on only one member.
            pairs = all_objects[position].items()
            if not any(stops) and any(known.setdefault(key, checksum) != checksum for key, checksum in pairs):
                raise RuntimeError(
                    "the members of the replica group disagree on run.state, a scheduler or the optimizer's settings;"
                    " change them in the same way on every member, not under `if run.is_first`, and only from shared"
                    " values such as run.means"
                )
        return any(stops)

    def warn_about_parameters(self, warnings: Warnings) -> None:
        """Warn about initial values and dtypes that train worse than they would without groups."""
        parameters = self._state.parameters
        parts = self._state.layout.parts
        varied = {name: value for name, value in parameters if parts[name].is_owned and _has_varied_rows(local(value))}
        seen = set()
        for member in self._members.gather("run.steps", [*zip(varied, checksums([*varied.values()]), strict=True)]):
            for name, checksum in member:
                if (name, checksum) in seen:
                    warnings.warn(
                        "equal parts",
                        f"several members start with the same values in their parts of {name}, as happens when a model"
                        " is initialized on CPUs after sharding; seed with the rank first, or load whole weights",
                        kind="unknowable",
                    )
                seen.add((name, checksum))
        name = next((name for name, parameter in parameters if parameter.dtype != torch.float32), "")
        if name and launch_plan().has_master_weights:
            warnings.warn(
                "master weights",
                f"a replica group keeps no float32 master weights for 16-bit parameters such as {name}, so small"
                " updates are rounded away; use float32 parameters with MixedPrecisionPolicy(torch.bfloat16)",
                kind="rounding",
            )


def _has_varied_rows(values: torch.Tensor) -> bool:
    return values.dim() > 1 and len(values) > 1 and not torch.equal(values[0], values[-1])
