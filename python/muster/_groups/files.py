"""Saves, hashes and restores a member's state and mean gradient. Nothing here communicates.

``tensors`` are the parameters and buffers under the names of the :class:`Layout`. The parameters must be the objects
that the optimizers have. An optimizer's ``param_groups`` belong in ``objects``, which are opaque bytes.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from muster._groups import file_format
from muster._groups.file_format import Entry, as_bytes, from_bytes
from muster._groups.hashing import MODULUS, hash_term
from muster._groups.layout import DUPLICATE, OWNER, REPLICA, Layout, Part, distribute_like
from muster._serialize import dumps, loads, require_serializable
from muster._tensors.dtensor import is_dtensor, local
from muster._tensors.subclasses import is_wrapper
from muster._warnings import warn

_OTHER_MODEL = "restore the model and optimizer that saved it, or start over with --fresh"


def encode_state(
    layout: Layout,
    tensors: Mapping[str, Tensor],
    optimizers: Sequence[Optimizer],
    objects: bytes,
    own: Sequence[Tensor] = (),
) -> list[Tensor]:
    """Return the tensors that form the file of this member's state. ``own`` has the tensors of its own objects."""
    entries = (
        _model_entries(layout, tensors) | _optimizer_entries(layout, tensors, optimizers) | _own_entries(layout, own)
    )
    return file_format.encode(layout, entries, objects)


def encode_gradients(layout: Layout, gradients: Mapping[str, Tensor], objects: bytes) -> list[Tensor]:
    """Like :func:`encode_state`, for gradients and new values of buffers, by name. Each is a local part."""
    entries = {
        name: Entry(layout.values(name, gradient), layout.parts[name], {"kind": "gradient"})
        for name, gradient in gradients.items()
    }
    return file_format.encode(layout, entries, objects)


def hash_terms(
    layout: Layout, tensors: Mapping[str, Tensor], optimizers: Sequence[Optimizer], own: Sequence[Tensor] = ()
) -> list[int]:
    """Return this member's terms in the hashes of the model and of the optimizer state, which includes ``own``."""
    of_optimizers = _optimizer_entries(layout, tensors, optimizers) | _own_entries(layout, own)
    return [
        sum(hash_term(name, e.values, e.part.shape, e.part.offsets) for name, e in entries.items() if e.part.is_owned)
        % MODULUS
        for entries in (_model_entries(layout, tensors), of_optimizers)
    ]


class _Reader:
    """Copies this member's parts out of a group's files, which may come in any order, and more than once.

    With the same layout, only the file of this position is used. With another layout, all files are needed.

    Attributes:
        is_complete: Whether everything has been restored.
        objects: The opaque bytes of the files that were used, by their position.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.is_complete = False
        self.objects: dict[int, bytes] = {}
        # The local values to fill, and how many of their elements have been filled.
        self._targets: dict[str, Entry] = {}
        self._num_copied: Counter[str] = Counter()
        self._checksums: dict[tuple[str, tuple[int, ...]], bytes] = {}

    def read(self, path: str, is_last: bool = False) -> bool:
        """Read one position's file, and return :attr:`is_complete`. With ``is_last``, a missing file is an error."""
        file = file_format.read(path)
        is_same_layout = file.fingerprint == self._layout.fingerprint
        needed = {self._layout.position} if is_same_layout else set(range(file.group_size))
        if not is_same_layout and any(entry.details["kind"] == "objects" for entry in file.entries.values()):
            raise ValueError(
                f"each of the {file.group_size} members saved state of its own, which cannot be resharded; resume with"
                " the previous group size and layout"
            )
        if file.position in needed - self.objects.keys():
            for name, entry in file.entries.items():
                if name not in self._targets and (target := self._target(name, entry)):
                    self._targets[name] = target
                if name in self._targets:
                    self._copy(name, entry, is_same_layout)
            self.objects[file.position] = file.objects
            if needed == self.objects.keys():
                self._finish()
                self._targets = {}
                self.is_complete = True
        if is_last and not self.is_complete:
            raise ValueError(f"the saved state lacks the files of positions {sorted(needed - self.objects.keys())}")
        return self.is_complete

    def _target(self, name: str, saved: Entry) -> Entry | None:
        """Return the destination of a saved tensor, or ``None`` if this member does not need it."""
        raise NotImplementedError

    def _finish(self) -> None:
        for name, target in self._targets.items():
            if self._num_copied[name] != math.prod(target.part.sizes):
                raise ValueError(f"only some members saved {name}; resume with the previous group size and layout")

    def _holds(self, name: str) -> bool:
        if name not in self._layout.tensors:
            raise ValueError(f"the saved state has the tensor {name}, but the model does not; {_OTHER_MODEL}")
        return name in self._layout.parts

    def _copy(self, name: str, saved: Entry, is_same_layout: bool) -> None:
        target = self._targets[name]
        if (saved.values.dtype, saved.part.shape) != (target.values.dtype, target.part.shape):
            raise ValueError(
                f"{name} is {saved.values.dtype} {list(saved.part.shape)} in the saved state, but"
                f" {target.values.dtype} {list(target.part.shape)} is expected; {_OTHER_MODEL}"
            )
        values = saved.values[saved.part.overlap(target.part)]
        if not is_same_layout and saved.part.role != REPLICA and values.numel():
            self._compare_duplicates(name, saved.part, values)
        if is_same_layout or saved.part.is_owned:
            target.values[target.part.overlap(saved.part)].copy_(values)
            self._num_copied[name] += values.numel()

    def _compare_duplicates(self, name: str, part: Part, values: Tensor) -> None:
        checksum = hashlib.sha256(as_bytes(values).numpy().data).digest()
        if self._checksums.setdefault((name, part.offsets), checksum) == checksum:
            return
        problem = f"the members of the replica group saved different values of {name}"
        if name not in self._layout.buffers:
            raise ValueError(f"{problem}, so it cannot be resharded; resume with the previous group size and layout")
        warn(f"{problem}; all members continue with those of the lowest position", kind="unknowable")


class StateReader(_Reader):
    """Restores ``tensors`` in place, and replaces the optimizers' state, from files of :func:`encode_state`.

    Attributes:
        own: The tensors of the member's own objects. Those that were saved from a GPU are on ``device``.
    """

    def __init__(
        self,
        layout: Layout,
        tensors: Mapping[str, Tensor],
        optimizers: Sequence[Optimizer],
        device: torch.device | str = "cpu",
    ) -> None:
        super().__init__(layout)
        self.own: list[Tensor] = []
        self._device = device
        self._tensors = tensors
        self._optimizers = _optimizers_by_name(tensors, optimizers)
        for optimizer in optimizers:
            optimizer.state.clear()

    def _target(self, name: str, saved: Entry) -> Entry | None:
        details = saved.details
        if details["kind"] == "objects":
            values = torch.empty_like(saved.values, device="cpu" if details["on_host"] else self._device)
            return Entry(values, saved.part, details)
        name = details.get("parameter", name)
        if not self._holds(name):
            return None
        values = self._layout.values(name, self._tensors[name])
        part = self._layout.parts[name]
        if details["kind"] != "optimizer":
            return Entry(values, part, details)
        if details["index"] >= len(self._optimizers.get(name, ())):
            raise ValueError(f"the saved state has optimizer state for {name}, which is not optimized; {_OTHER_MODEL}")
        dtype = saved.values.dtype
        device = "cpu" if details["on_host"] else values.device
        if details["form"] in ("sharded", "local"):
            return Entry(torch.empty_like(values, dtype=dtype, device=device), part, details)
        return Entry(torch.empty(saved.part.shape, dtype=dtype, device=device), saved.part, details)

    def _finish(self) -> None:
        if missing := self._tensors.keys() - self._targets.keys():
            raise ValueError(f"the model has the tensor {min(missing)}, but the saved state does not; {_OTHER_MODEL}")
        super()._finish()
        own = {
            details["index"]: values for values, _, details in self._targets.values() if details["kind"] == "objects"
        }
        self.own = [own[index] for index in range(len(own))]
        for values, _, details in self._targets.values():
            if details["kind"] == "optimizer":
                parameter = self._tensors[details["parameter"]]
                state = self._optimizers[details["parameter"]][details["index"]].state[parameter]
                state[details["key"]] = _decode(details["form"], values, parameter)


class GradientReader(_Reader):
    """Restores files of :func:`encode_gradients` in place, into ``targets``: local tensors by parameter name.

    Attributes:
        names: The targets that the files have a gradient for. The others are left unchanged.
    """

    def __init__(self, layout: Layout, targets: Mapping[str, Tensor]) -> None:
        super().__init__(layout)
        self._gradients = targets
        self.names: set[str] = set()

    def _target(self, name: str, saved: Entry) -> Entry | None:
        if not self._holds(name):
            return None
        self.names.add(name)
        return Entry(self._layout.values(name, self._gradients[name]), self._layout.parts[name], saved.details)


def _model_entries(layout: Layout, tensors: Mapping[str, Tensor]) -> dict[str, Entry]:
    entries = {}
    for name, tensor in tensors.items():
        values = layout.values(name, tensor)
        kind = "buffer" if name in layout.buffers else "parameter"
        entries[name] = Entry(values, layout.parts[name], {"kind": kind, "keys": layout.keys[name]})
    return entries


def _own_entries(layout: Layout, tensors: Sequence[Tensor]) -> dict[str, Entry]:
    entries = {}
    for index, values in enumerate(tensors):
        details = {"kind": "objects", "index": index, "on_host": values.device.type == "cpu"}
        entries[f"muster.objects.{layout.position}.{index}"] = Entry(values, Part.whole(values.shape, OWNER), details)
    return entries


def _optimizers_by_name(tensors: Mapping[str, Tensor], optimizers: Sequence[Optimizer]) -> dict[str, list[Optimizer]]:
    names = {id(tensor): name for name, tensor in tensors.items()}
    found: dict[str, list[Optimizer]] = {}
    for optimizer in optimizers:
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        # Frozen parameters need not be saved.
        for key in {id(each) for each in parameters if each.requires_grad or id(each) in names}:
            if key not in names:
                raise ValueError(
                    f"{type(optimizer).__name__} has a parameter that the model does not have; create the optimizer"
                    " after sharding the model, and pass all modules to muster.Run"
                )
            found.setdefault(names[key], []).append(optimizer)
    return found


def _optimizer_entries(
    layout: Layout, tensors: Mapping[str, Tensor], optimizers: Sequence[Optimizer]
) -> dict[str, Entry]:
    for optimizer in optimizers:
        if others := [key for key in optimizer.state if not isinstance(key, Tensor)]:
            raise ValueError(
                f"{type(optimizer).__name__}.state[{others[0]!r}] belongs to no parameter, which a replica group does"
                " not support; keep it in the optimizer's param_groups"
            )
    entries = {}
    for name, own in _optimizers_by_name(tensors, optimizers).items():
        parameter = tensors[name]
        role = OWNER if layout.tensors[name].first_holder == layout.position else DUPLICATE
        for index, optimizer in enumerate(own):
            for key, value in optimizer.state.get(parameter, {}).items():
                stored_name = f"optimizer{index or ''}.state.{name}.{key}"
                form, values = _encode(stored_name, value, parameter)
                part = layout.parts[name] if form in ("sharded", "local") else Part.whole(values.shape, role)
                # Step counters stay on the host, also if a job moves from CPUs to GPUs.
                on_host = values.device.type == "cpu" and (
                    form == "pickled" or key == "step" or parameter.device.type != "cpu"
                )
                details = {"kind": "optimizer", "parameter": name, "index": index, "key": key}
                entries[stored_name] = Entry(values, part, details | {"form": form, "on_host": on_host})
    return entries


def _encode(name: str, value: object, parameter: Tensor) -> tuple[str, Tensor]:
    """Return the form of a value in a parameter's optimizer state, and the tensor to store."""
    if not isinstance(value, Tensor):
        require_serializable(name, value)
        return "pickled", from_bytes(dumps(value))
    values = local(value)
    # Older versions of PyTorch lack this class.
    if type(values).__name__ == "AsyncCollectiveTensor":
        values = values.wait()  # type: ignore[attr-defined]
    if is_wrapper(values):
        raise ValueError(
            f"{name} is a {type(values).__name__}, which a replica group cannot save; use an optimizer whose"
            " state has plain tensors, such as torch.optim.AdamW"
        )
    values = values.detach()
    if not is_dtensor(value):
        if value.dim() != parameter.dim() or value.shape != local(parameter).shape:
            return "whole", values
        return "local" if is_dtensor(parameter) else "sharded", values
    if is_dtensor(parameter) and value.device_mesh == parameter.device_mesh:
        if (value.shape, value.placements) == (parameter.shape, parameter.placements):
            return "sharded", values
        if all(placement.is_replicate() for placement in value.placements):
            return "replicated", values
    raise ValueError(
        f"{name} has the shape {list(value.shape)} and the placements {value.placements}; in a replica group,"
        " optimizer state must be sharded like its parameter, or be replicated on its parameter's mesh"
    )


def _decode(form: str, values: Tensor, parameter: Tensor) -> Any:
    if form == "pickled":
        return loads(values.numpy().tobytes())
    if form == "replicated" and is_dtensor(parameter):
        return type(parameter).from_local(values, parameter.device_mesh)
    return distribute_like(parameter, values) if form == "sharded" else values
