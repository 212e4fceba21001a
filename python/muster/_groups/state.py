"""The training state of a member of a replica group. Its tensors stay where the program has put them."""

import hashlib
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from muster._groups.fsdp import FsdpModules
from muster._groups.hashing import checksums
from muster._groups.layout import Layout
from muster._groups.own_state import OwnState
from muster._internals import pytorch
from muster._serialize import dumps, loads
from muster._state.optimizers import OptimizerState, ScalarState
from muster._state.protection import Baseline
from muster._state.state import State, Unfreezable
from muster._state.structure import FrozenParameters
from muster._state.upload import Read, read_in_place
from muster._tensors import traversal
from muster._tensors.dtensor import local, mesh_of
from muster._tensors.memory import allocate_vector, is_on_device
from muster._types import StateDict

# The space for an appendix, in addition to what it reserves.
_APPENDIX_BYTES = 1 << 20


@dataclass
class Progress:
    """The part of the state that the rank keeps for a program without groups."""

    step: int = 0
    # The running hash of the samples read.
    trace: bytes = bytes(32)
    evaluated_step: int | None = None
    # The number of steps that was planned when the program stopped. A run with another number continues.
    stopped_with: int | None = None


class _OptimizerSettings(OptimizerState):
    """The parameter groups of an optimizer. The module ``files`` saves its state."""

    def _prepare_storage(self, declared: Sequence[Tensor]) -> None:
        self.slots = []
        self.is_present = b""
        self._modes = {}

    def check_groups(self, name_of: Callable[[int], str]) -> None:
        if self._group_ids() != self._initial_groups:
            raise RuntimeError(
                f"the parameter groups of {type(self.optimizer).__name__} changed, which a replica group does not"
                " support; create all groups first, and declare frozen parameters with muster.Run(..., unfreeze=[...])"
            )

    def load(
        self,
        is_present: Sequence[int],
        scalars: ScalarState,
        groups: Sequence[dict[str, Any]],
        added: list[list[int]],
        read: Read = read_in_place,
    ) -> None:
        self._load_groups(groups)


class _Blank:
    """Takes the place of a member's own object in the state that the members share."""

    def state_dict(self) -> StateDict:
        return {}

    def load_state_dict(self, state_dict: StateDict) -> None:
        pass


class GroupState(State):
    """A member's state. Between two calls of :meth:`save`, it can be written as it was at the first one."""

    _optimizer_type = _OptimizerSettings

    def __init__(
        self, parts: Sequence[object], reserve_bytes: int, unfreeze: Unfreezable | Iterable[Unfreezable]
    ) -> None:
        self.fsdp = FsdpModules(parts)
        self.fsdp.reshard()
        super().__init__(parts, reserve_bytes, unfreeze)
        self.own = OwnState(self.others, self.optimizers, in_models=self._names)
        self.progress = Progress()
        self.local_shapes = [local(parameter).shape for _, parameter in self.parameters]
        meshes = (mesh_of(parameter) for _, parameter in [*self.parameters, *self.frozen])
        self.meshes = list(dict.fromkeys(mesh for mesh in meshes if mesh is not None))
        # A number that is equal for members with the same parameter names, such as those of one pipeline stage.
        self.stage = zlib.crc32(dumps([name for name, _ in self.parameters]))

    @property
    def computes_on_device(self) -> bool:
        # FSDP can offload the parameters to the host.
        return super().computes_on_device or any(is_on_device(torch.device(mesh.device_type)) for mesh in self.meshes)

    @property
    def live_tensors(self) -> dict[str, Tensor]:
        """The trained parameters and the buffers."""
        return dict([*self.parameters, *self.buffers.named])

    @property
    def saved_tensors(self) -> dict[str, Tensor]:
        """The same, as of the last :meth:`save`. The code before the inner loop may change buffers."""
        names = (name for name, _ in self.buffers.named)
        return dict([*self.parameters, *zip(names, self._buffer_snapshot, strict=True)])

    @property
    def buffer_names(self) -> list[str]:
        return [name for name, _ in self.buffers.named]

    def open(self) -> None:
        """Agree on the layout with the other members, and save the initial state. This is a collective."""
        self.fsdp.reshard()
        state_dict = dict(
            self._named([[*traversal.state_dict(module, keep_vars=True).items()] for module in self.modules])
        )
        self.layout = Layout(self.live_tensors, self.buffer_names, state_dict)
        self.has_stages = len(self.layout.tensors) > len(self.layout.parts)
        self._frozen_values = FrozenParameters(self._constant)
        if self._journal:
            self._journal.attach(allocate_vector(1 + self._reserve_bytes // 4, torch.device("cpu")))
        self.save()

    def save(self) -> None:
        self.fsdp.reshard()
        self._check()
        self._save_objects()
        self._metrics = dumps((self.means, self.evaluation))
        self._appendix_bytes = self._appendix.encode(_APPENDIX_BYTES + self._appendix.reserve_bytes)
        self._buffer_snapshot = self.buffers.snapshot()

    def make_own(self, indices: Iterable[int]) -> None:
        """Save some of ``others`` as this member's own objects, from the last :meth:`save` on."""
        self.own.indices.update(indices)
        self._save_objects()

    def saved_objects(self) -> StateDict:
        """Return everything except the tensors, as of the last :meth:`save`."""
        return {
            "stage": self.stage,
            "progress": dict(vars(self.progress)),
            "fields": self._fields,
            "own": self.own.serialized,
            "metrics": self._metrics,
            "appendix": self._appendix_bytes,
            "journal": self._journal.contents() if self._journal else b"",
        }

    def load_objects(self, objects: StateDict, own_tensors: Sequence[Tensor]) -> None:
        """Restore the result of :meth:`saved_objects`, once the models' and optimizers' tensors have been restored."""
        self.progress = Progress(**objects["progress"])
        self.means, self.evaluation = loads(objects["metrics"])
        self._appendix.decode(memoryview(objects["appendix"]))
        if self._journal:
            self._journal.restore(objects["journal"])
        own = objects.get("own", b"")
        self.own.expect(own)
        with self._hiding_own_objects():
            self._load_fields(loads(objects["fields"]))
        self.own.load(own, own_tensors, self.device)
        self.save()

    def extend_trace(self, digest: bytes) -> None:
        """Add the digest of a step's samples to the trace."""
        self.progress.trace = hashlib.sha256(self.progress.trace + digest).digest()

    @contextmanager
    def protecting_parameters(self, memory_file: int = -1, baseline: Baseline | None = None) -> Iterator[None]:
        """Return a context that raises an error if a parameter changes. There is no copy to restore it from."""
        named = [*self.parameters, *self.frozen]
        before = checksums([parameter for _, parameter in named])
        yield
        self.fsdp.reshard()
        for (name, _), old, new in zip(named, before, checksums([parameter for _, parameter in named]), strict=True):
            if old != new:
                raise RuntimeError(
                    f"an evaluation changed {name}, which would make the replica groups diverge; restore its exact"
                    " values before returning"
                )

    def _save_objects(self) -> None:
        with self._hiding_own_objects():
            self._fields = self._serialize()
        self.checksum = zlib.crc32(self._fields)
        self.own.save()

    @contextmanager
    def _hiding_own_objects(self) -> Iterator[None]:
        others = self.others
        self.others = [_Blank() if index in self.own.indices else part for index, part in enumerate(others)]
        try:
            yield
        finally:
            self.others = others

    def _plan_memory(self) -> None:
        """Do nothing: FSDP keeps its own views of the parameters, so they cannot move to shared memory."""

    def _named(self, per_module: list[list[tuple[str, Any]]]) -> list[tuple[str, Any]]:
        return [(name.replace(pytorch.CHECKPOINTED_PREFIX, ""), value) for name, value in super()._named(per_module)]
