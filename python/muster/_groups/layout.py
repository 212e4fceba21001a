"""The part of each named tensor that each member of a replica group holds.

A part is a box in the whole tensor. A plain tensor is its own only part. Several members may hold the same part, and
exactly one of them owns it, so that hashes, norms and exports count every element once.
"""

import hashlib
import math
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from muster._groups.hashing import hash_term
from muster._state.export import safetensors_dtype
from muster._tensors.dtensor import is_dtensor, local

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor

# The roles of a part's holders. A DTensor's placements declare a replica to be equal to the owner's part. A duplicate
# only has the same name, so its values are compared before it is dropped.
OWNER = "owner"
REPLICA = "replica"
DUPLICATE = "duplicate"

_NAMING_ADVICE = (
    "if it is replicated, initialize and update it identically on all members; otherwise make it a DTensor, or give"
    " each member's tensor its own name, for example with nn.ModuleDict({str(index): layer})"
)


class Part(NamedTuple):
    """The box of ``sizes`` at ``offsets`` in a tensor of ``shape``, and its holder's role."""

    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    role: str

    @classmethod
    def whole(cls, shape: Sequence[int], role: str) -> "Part":
        return cls(tuple(shape), (0,) * len(shape), tuple(shape), role)

    @property
    def is_owned(self) -> bool:
        return self.role == OWNER

    def overlap(self, other: "Part") -> tuple[slice, ...]:
        """Return the index, in this part's values, of the elements that ``other`` also has."""
        dimensions = zip(self.offsets, other.offsets, other.sizes, strict=True)
        return tuple(slice(max(start - own, 0), max(start + size - own, 0)) for own, start, size in dimensions)


class WholeTensor(NamedTuple):
    """A tensor that at least one member has a part of."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    first_holder: int
    # The owned parts by position. They cover the tensor without overlapping.
    owners: dict[int, Part]


class _Holding(NamedTuple):
    dtype: torch.dtype
    part: Part
    is_buffer: bool
    # A hash of the values, if other members may have a duplicate.
    checksum: int | None


class Layout:
    """The group's agreement on its tensors. Creating one is a collective, and raises its errors on all members.

    Args:
        tensors: This member's parameters and buffers. A name must mean the same tensor on all members.
        buffers: The names of the buffers. Unlike parameters, their values may differ between members.
        state_dict: The model's ``state_dict(keep_vars=True)``, whose keys ``muster export`` uses. By default, it
            exports each tensor under its name.

    Attributes:
        parts: This member's parts, by name.
        tensors: The tensors of all members, by name.
        differing_buffers: The buffers whose values differed between members.
        fingerprint: A string that is equal for groups whose positions hold the same parts.
        keys: The ``state_dict`` keys of each of this member's tensors: several if it is tied, or possibly none.
        missing_keys: The other keys of ``state_dict``.
    """

    def __init__(
        self,
        tensors: Mapping[str, Tensor],
        buffers: Collection[str] = (),
        state_dict: Mapping[str, Any] | None = None,
    ) -> None:
        self.position: int = dist.get_rank() if dist.is_initialized() else 0
        self.size: int = dist.get_world_size() if dist.is_initialized() else 1
        self.buffers = frozenset(buffers)
        self.tensors: dict[str, WholeTensor] = {}
        self.differing_buffers: list[str] = []
        holders = self._gather(tensors)
        assigned = {name: self._assign(name, holders[name]) for name in sorted(holders)}
        self.parts = {name: assigned[name][self.position] for name in tensors}
        plain = [(name, position, *part) for name, parts in assigned.items() for position, part in parts.items()]
        self.fingerprint = hashlib.sha256(repr((self.size, plain)).encode()).hexdigest()[:32]

        self.keys: dict[str, list[str]] = {name: [] for name in tensors}
        self.missing_keys: list[str] = []
        names = {id(tensor): name for name, tensor in tensors.items()}
        for key, value in (state_dict or tensors).items():
            self.keys.get(names.get(id(value), key), self.missing_keys).append(key)

    def values(self, name: str, tensor: Tensor) -> Tensor:
        """Return ``local(tensor)``, after checking that it has the size of this member's part of ``name``."""
        values = local(tensor).detach()
        if name not in self.parts or values.shape != self.parts[name].sizes:
            raise ValueError(
                f"{name} was created or resized after training began, which a replica group does not support;"
                " create it with its final shape before muster.Run"
            )
        return values

    def _gather(self, tensors: Mapping[str, Tensor]) -> dict[str, dict[int, _Holding]]:
        """Return the holdings of all members, by name and position."""
        own: dict[str, _Holding] | Exception
        try:
            own = {name: self._describe(name, tensor) for name, tensor in tensors.items()}
        except (TypeError, ValueError) as error:
            own = error
        members = [own] * self.size
        if self.size > 1:
            dist.all_gather_object(members, own)
        holders: dict[str, dict[int, _Holding]] = {}
        for position, member in enumerate(members):
            if isinstance(member, Exception):
                raise member
            for name, holding in member.items():
                holders.setdefault(name, {})[position] = holding
        return holders

    def _describe(self, name: str, tensor: Tensor) -> _Holding:
        safetensors_dtype(name, tensor)
        if tensor.is_meta:
            raise ValueError(f"{name} is on the meta device; initialize it, or remove it from this member's model")
        part = _find_part(name, tensor)
        checksum = None
        mesh_size = tensor.device_mesh.size() if is_dtensor(tensor) else 1
        if mesh_size < self.size and part.is_owned:
            checksum = hash_term(name, local(tensor).detach(), part.shape, part.offsets)
        return _Holding(tensor.dtype, part, name in self.buffers, checksum)

    def _assign(self, name: str, holders: Mapping[int, _Holding]) -> dict[int, Part]:
        """Give each part of a tensor one owner, and return the parts by position."""
        first = min(holders)
        whole = self.tensors[name] = WholeTensor(holders[first].dtype, holders[first].part.shape, first, {})
        parts: dict[int, Part] = {}
        owners: dict[Part, int] = {}
        for position, (dtype, part, is_buffer, checksum) in holders.items():
            if (dtype, part.shape) != (whole.dtype, whole.shape):
                raise ValueError(
                    f"{name} is {whole.dtype} {list(whole.shape)} at position {first} of the replica group, but"
                    f" {dtype} {list(part.shape)} at position {position}; {_NAMING_ADVICE}"
                )
            owner = owners.setdefault(part, position) if part.is_owned else position
            parts[position] = part if owner == position else part._replace(role=DUPLICATE)
            if checksum != holders[owner].checksum and name not in self.differing_buffers:
                if not is_buffer:
                    raise ValueError(
                        f"{name} has different values at positions {owner} and {position} of the replica group;"
                        f" {_NAMING_ADVICE}"
                    )
                self.differing_buffers.append(name)
        if sum(math.prod(part.sizes) for part in owners) != math.prod(whole.shape):
            raise ValueError(f"the members of the replica group shard {name} in different ways; {_NAMING_ADVICE}")
        whole.owners.update({position: part for part, position in owners.items()})
        return parts


def distribute_like(tensor: Tensor, values: Tensor) -> Tensor:
    """Return local ``values`` as a tensor that is distributed like ``tensor``, without communicating."""
    if not is_dtensor(tensor):
        return values
    mesh = tensor.device_mesh
    placements = tensor.placements
    if values.device.type != mesh.device_type:
        # `from_local` would move the values of an offloaded parameter to the mesh's device.
        result = torch.empty_like(tensor, dtype=values.dtype)
        local(result).copy_(values)
        return result
    return type(tensor).from_local(values, mesh, placements, shape=tensor.shape, stride=tensor.stride())


def _find_part(name: str, tensor: Tensor) -> Part:
    """Return this member's part, as its owner unless the placements make it a replica."""
    if not is_dtensor(tensor):
        return Part.whole(tensor.shape, OWNER)
    mesh = tensor.device_mesh
    shape = tuple(tensor.shape)
    coordinate = mesh.get_coordinate()
    if coordinate is None:
        raise ValueError(f"the mesh of {name} excludes position {dist.get_rank()}; remove it from that member's model")
    offsets = [0] * len(shape)
    sizes = list(shape)
    for dim, mesh_dims in enumerate(_split_order(name, tensor)):
        for mesh_dim in mesh_dims:
            chunk = math.ceil(sizes[dim] / mesh.size(mesh_dim))
            start = min(chunk * coordinate[mesh_dim], sizes[dim])
            offsets[dim] += start
            sizes[dim] = min(chunk, sizes[dim] - start)
        # torch.distributed.checkpoint identifies a part by its offsets, so an empty one must not share them.
        if sizes[dim] == 0:
            offsets[dim] = shape[dim]
    if sizes != list(local(tensor).shape):
        raise ValueError(
            f"{name} has the local shape {list(local(tensor).shape)} at position {dist.get_rank()}, but its placements"
            f" imply {sizes}; split it as torch.chunk does, and pass shape and stride to DTensor.from_local"
        )
    is_replica = any(p.is_replicate() and index > 0 for p, index in zip(tensor.placements, coordinate, strict=True))
    return Part(shape, tuple(offsets), tuple(sizes), REPLICA if is_replica else OWNER)


def _split_order(name: str, tensor: "DTensor") -> list[list[int]]:
    """For each dimension of a DTensor, return the mesh dimensions that split it, outermost first."""
    mesh = tensor.device_mesh
    orders: list[list[int]] = [[] for _ in tensor.shape]
    for mesh_dim, placement in reversed(list(enumerate(tensor.placements))):
        if placement.is_replicate() or mesh.size(mesh_dim) == 1:
            continue
        # A strided shard applies after later mesh dimensions have made `split_factor` pieces, as in FSDP over TP.
        if placement.is_shard() or hasattr(placement, "split_factor"):
            order = orders[placement.dim]  # type: ignore[attr-defined]
            pieces = [math.prod(map(mesh.size, order[:count])) for count in range(len(order) + 1)]
            if (split_factor := getattr(placement, "split_factor", 1)) in pieces:
                order.insert(pieces.index(split_factor), mesh_dim)
                continue
        raise ValueError(
            f"{name} has the placements {tensor.placements}, so a member's values are not one slice of the tensor;"
            " redistribute it to Shard or Replicate placements"
        )
    return orders
