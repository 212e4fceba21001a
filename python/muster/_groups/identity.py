"""Checks that a replica group trains the same experiment as a saved state, and computes like the run's other groups."""

import zlib
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._data.phases import PhaseSchedule
from muster._data.stream_source import StreamSource
from muster._groups.hashing import MODULUS, hash_term
from muster._groups.layout import Layout
from muster._groups.members import Members
from muster._groups.state import GroupState
from muster._host.numerics import numerics
from muster._loop.identity import FORCE_VARIABLE, Identity
from muster._serialize import dumps
from muster._state.experiment import INITIAL_WEIGHTS, Experiment
from muster._tensors.dtensor import local

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

# The length of a trial reduction. NCCL uses more of its rings for a longer one.
_TRIAL_ELEMENTS_ON_CPU = 1 << 12
_TRIAL_ELEMENTS_ON_GPU = 1 << 22


class GroupIdentity(Identity):
    """An identity whose fingerprints do not depend on the layout. Creating one is a collective."""

    def __init__(
        self,
        state: GroupState,
        schedule: PhaseSchedule,
        warnings: Warnings,
        seed: int,
        settings: Mapping[str, Any],
        members: Members,
        num_slices: int,
        is_elastic: bool,
    ) -> None:
        super().__init__(state, schedule, warnings, seed, settings)
        self._schedule = schedule
        frozen: dict[str, Tensor] = dict(state.frozen)
        device = torch.device(state.meshes[0].device_type) if state.meshes else state.device
        meshes = state.meshes
        if members.data_mesh is not None and not state.fsdp.modules:
            # DDP or the program itself sums over this mesh.
            meshes = [*meshes, members.data_mesh]
        own = (
            vars(replace(self._own, frozen={})),
            _hash(dict(state.parameters), state.layout),
            _hash(frozen, Layout(frozen)),
            numerics(device),
            0 if is_elastic else _trial_reduction(meshes, device, members.position),
        )
        records, initial, frozen_terms, libraries, trials = zip(*members.gather("run.steps", own), strict=True)
        first, *others = (Experiment(**record) for record in records)
        for other in others:
            if conflict := first.conflict(other):
                raise SystemExit(
                    f"the members of the replica group have {conflict}; give every member the whole dataset and the"
                    " same seed, because Muster splits each batch over data_mesh"
                )
        inputs = {**first.inputs, INITIAL_WEIGHTS: (sum(initial) % MODULUS, 0.0, 0.0)}
        self._own = replace(first, inputs=inputs, frozen={"their hash": (sum(frozen_terms) % MODULUS, 0.0, 0.0)})
        # The properties of this group that affect its results.
        self._origin: dict[str, Any] = {
            "libraries": sorted(set(libraries)) if is_elastic else list(libraries),
            "reduction": sum(trials),
            "num_slices": num_slices,
        }
        # The orders of summation that the state may be trained with. The ranks decide on any other.
        self.accepted_orders = {self.order}

    @property
    def order(self) -> int:
        """A checksum that identifies the order in which this group's collectives sum."""
        return self._origin["reduction"]

    @property
    def origin(self) -> dict[str, Any]:
        """The description that is saved with the state."""
        return {**self._origin, "accepted_orders": sorted(self.accepted_orders)}

    def check_origin(self, origin: Mapping[str, Any], step: int, is_checkpoint: bool) -> None:
        """Raise an error if this group cannot continue the state that it has just loaded."""
        self._may_be_resumed = is_checkpoint
        self.accepted_orders = set(origin.get("accepted_orders", [origin["reduction"]]))
        if not is_checkpoint:
            self._check_peer(origin)
        is_stream = isinstance(self._schedule.phases[self._schedule.number].source, StreamSource)
        if is_stream and origin["num_slices"] != self.origin["num_slices"]:
            raise SystemExit(
                f"this run's muster.Stream has {origin['num_slices']} streams, one for each shard and coordinate of"
                f" data_mesh, but would now have {self.origin['num_slices']}; resume with the same size of data_mesh"
            )
        self.check_loaded(step)

    def _check_peer(self, origin: Mapping[str, Any]) -> None:
        saved = self._saved()
        if origin["libraries"] != self.origin["libraries"]:
            own, other = (", ".join(dict.fromkeys(each["libraries"])) for each in (self.origin, origin))
            problem = f"has {own}, but its run has {other}; use the same PyTorch and hardware at each position"
        elif origin["num_slices"] != self.origin["num_slices"]:
            problem = "has another size of data_mesh than its run; give all groups the same mesh"
        elif saved and not self._is_forced and (conflict := saved.data_conflict(self._own)):
            problem = f"and its run have {conflict}; restore the files, or set {FORCE_VARIABLE}=1 if that is intended"
        else:
            return
        raise SystemExit(f"this replica group {problem}")

    def _has_saved_weights(self) -> bool:
        # Hashing the loaded weights would take a collective.
        return False


def _hash(tensors: Mapping[str, Tensor], layout: Layout) -> int:
    parts = {name: layout.parts[name] for name in tensors if layout.parts[name].is_owned}
    return sum(hash_term(name, local(tensors[name]), part.shape, part.offsets) for name, part in parts.items())


def _trial_reduction(meshes: list["DeviceMesh"], device: torch.device, position: int) -> int:
    """Return a checksum of sums over each dimension of the meshes, which reveals their order of addition."""
    length = _TRIAL_ELEMENTS_ON_CPU if device.type == "cpu" else _TRIAL_ELEMENTS_ON_GPU
    generator = torch.Generator().manual_seed(position)
    checksum = 0
    # The sum of two terms has only one order.
    groups = dict.fromkeys(group for mesh in meshes for group in mesh.get_all_groups() if group.size() > 2)
    for group in groups:
        shape = group.size(), length // group.size()
        values = torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu").to(device)
        part = torch.empty_like(values[0])
        # The function has a new name in recent versions of PyTorch.
        getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)(part, values.view(-1), group=group)
        dist.all_reduce(values, group=group)
        checksum = zlib.crc32(dumps([part, values]), checksum)
    return checksum
