"""Checks that the members of a replica group hold one consistent model."""

import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._groups.hashing import checksums
from muster._groups.members import Members
from muster._groups.state import GroupState
from muster._plan import launch_plan
from muster._results import Results
from muster._serialize import dumps
from muster._tensors.dtensor import local


class Agreement:
    """Compares the values that several members hold. Creating one and all its methods are collectives."""

    def __init__(self, state: GroupState, members: Members, *, may_differ: bool) -> None:
        """With ``may_differ``, an object whose tensors differ between the members becomes each member's own."""
        self._state = state
        self._members = members
        self._may_differ = may_differ
        parts = state.layout.parts
        copies = [name for name, _ in state.parameters if not parts[name].is_owned]
        names = set().union(*members.gather("run.steps", copies))
        self._replicated = [(name, parameter) for name, parameter in state.parameters if name in names]
        self._keys = members.gather("run.steps", [(name, parts[name].offsets) for name, _ in self._replicated])
        holders: dict[Any, list[int]] = {}
        for position, keys in enumerate(self._keys):
            for key in keys:
                holders.setdefault(key, []).append(position)
        # A number for each replicated part, which is equal for those with the same holders.
        numbers = {positions: number for number, positions in enumerate(sorted(set(map(tuple, holders.values()))))}
        self._holders = [numbers[tuple(holders[key])] for key in self._keys[members.position]]

    def check(self, is_stopping: bool) -> bool:
        """Raise an error if members have diverged, before their state is copied. Returns whether any is stopping."""
        parameters = [parameter for _, parameter in self._replicated]
        own = is_stopping, self._describe_objects(), self._summarize(parameters)
        stops, objects, summaries = zip(*self._members.gather("the end of a step", own), strict=True)
        if _differing_keys(summaries):
            raise RuntimeError(
                f"the members of the replica group have different copies of {self._find_difference(parameters)};"
                " initialize it alike, and if data_mesh gives them different samples, let fully_shard or"
                " DistributedDataParallel average its gradient"
            )
        if self._may_differ and _differing_keys(objects):
            self._find_own_objects()
            objects = tuple(self._members.gather("the end of a step", self._describe_objects()))
        # A trainer records a stop in its own state, possibly on only one member.
        if not any(stops) and _differing_keys(objects):
            raise RuntimeError(
                "the members of the replica group disagree on run.state, a scheduler or the optimizer's settings;"
                " change them in the same way on every member, not under `if run.is_first`, and only from shared"
                " values such as run.means"
            )
        return any(stops)

    def require_averaged_gradients(self, parameters: Sequence[Tensor]) -> None:
        """Raise an error if the copies of one of ``parameters`` have different gradients, and so no common norm."""
        if self._members.data_size == 1 or self._state.fsdp.modules:
            return
        chosen = set(map(id, parameters))
        blank = torch.zeros(1)
        gradients = [
            each.grad if id(each) in chosen and each.grad is not None else blank for _, each in self._replicated
        ]
        if _differing_keys(self._members.gather("run.clip_grad_norm_", self._summarize(gradients))):
            raise RuntimeError(
                f"run.clip_grad_norm_ got the gradient of {self._find_difference(gradients)}, which differs between"
                " the members of the replica group; clip after averaging the gradients over data_mesh"
            )

    def _describe_objects(self) -> dict[object, int]:
        state = self._state
        return {"run.state": zlib.crc32(dumps(state.values)), state.stage: state.checksum}

    def _summarize(self, tensors: Sequence[Tensor]) -> dict[int, int]:
        """Return one checksum for each set of holders, given a tensor for each replicated part."""
        summary: dict[int, int] = {}
        parts = zip(self._holders, self._replicated, checksums(tensors), strict=True)
        for number, (name, _), checksum in parts:
            summary[number] = summary.get(number, 0) ^ zlib.crc32(f"{name} {checksum}".encode())
        return summary

    def _find_difference(self, tensors: Sequence[Tensor]) -> str:
        """Return the name of the first replicated part whose tensor differs between its holders."""
        gathered = zip(self._keys, self._members.gather("a comparison", checksums(tensors)), strict=True)
        name, _ = _differing_keys(dict(zip(keys, values, strict=True)) for keys, values in gathered)[0]
        return name

    def _find_own_objects(self) -> None:
        state = self._state
        own = {(state.stage, index): values for index, values in state.own.measure().items()}
        differing = _differing_keys(self._members.gather("a comparison", own))
        state.make_own(index for stage, index in differing if stage == state.stage)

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


def require_equal_own_states(slices: Sequence[list[Results]]) -> None:
    """Raise an error if the members at one position of several groups have computed a step with different states."""
    if positions := _differing_keys(results[-1].own_checksums for results in slices):
        raise RuntimeError(
            f"the replica groups disagree on the state of an object or optimizer at position {positions[0]}; change it"
            " in the same way in every group, not under `if run.is_first`, and not from the inner loop's variables"
        )


def _differing_keys(mappings: Iterable[Mapping[Any, object]]) -> list[Any]:
    """Return the keys that have different values in some of the mappings."""
    known: dict[Any, object] = {}
    differing = (key for mapping in mappings for key, value in mapping.items() if known.setdefault(key, value) != value)
    return list(dict.fromkeys(differing))


def _has_varied_rows(values: Tensor) -> bool:
    return values.dim() > 1 and len(values) > 1 and not torch.equal(values[0], values[-1])
