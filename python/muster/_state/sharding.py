"""Optimizer state that is sharded across ranks (ZeRO-1).

The parameters are cut into 32 segments of about equal size. A piece is the part of one parameter in one segment. A rank
keeps the optimizer's tensors only for the pieces of the segments that it holds, steps those pieces, and then gathers
the others. Scalars, such as Adam's step count, are kept by all ranks. A set of segments is a bit mask.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import pairwise
from typing import Any, NamedTuple, NoReturn, Protocol

import torch
from torch import Tensor
from torch.optim import Optimizer

from muster._internals import pytorch
from muster._state.optimizer_slots import ELEMENTWISE, Slot, parameters_of
from muster._state.upload import Read, Target, read_in_place
from muster._tensors.memory import is_on_device, release_pages

NUM_SEGMENTS = 32

# Pieces start at multiples of this, so that CPU kernels use vector and scalar code for the same elements as without
# sharding. The two can round differently.
_ALIGNMENT = 64


class Gather(Protocol):
    """The exchange of the parameters that a sharded optimizer has updated."""

    def require_update(self) -> None:
        """Raise an error unless the program is in a step's update, which all ranks run."""

    def gather(self, updated: Sequence[tuple[int, Tensor]]) -> None:
        """Overwrite the slices of parameters that other ranks hold. Each slice comes with its segment."""


class Piece(NamedTuple):
    """A range of a flattened parameter."""

    segment: int
    start: int
    end: int


class _Sharded:
    """Stands for a sharded tensor in ``optimizer.state``, and refuses every use."""

    def _refuse(self, *_: object) -> NoReturn:
        raise RuntimeError(
            "the optimizer's state is sharded across ranks, so the program cannot read or save it; save only the model,"
            " because Muster's own checkpoints have the whole state, or run without --shard-optimizer"
        )

    __getattr__ = __reduce_ex__ = _refuse


SHARDED = _Sharded()


def shardable_slots(optimizer: Optimizer, slots: Sequence[Slot]) -> dict[Tensor, list[str]]:
    """Return the keys of the tensors to shard, by parameter. Raises an error if the optimizer cannot be sharded."""
    if type(optimizer) not in ELEMENTWISE:
        raise TypeError(
            f"{type(optimizer).__name__} cannot be sharded, because it may combine the elements of a parameter; use one"
            f" of {', '.join(kind.__name__ for kind in ELEMENTWISE)}, or run without --shard-optimizer"
        )
    keys: dict[Tensor, list[str]] = {}
    for slot in slots:
        if slot.shape and slot.parameter.numel():
            keys.setdefault(slot.parameter, []).append(slot.key)
    return keys


def cut(sizes: Sequence[int]) -> list[list[Piece]]:
    """Return the pieces of tensors with these sizes."""
    total = sum(sizes)
    offset = 0
    pieces = []
    for size in sizes:
        bounds = []
        for segment in range(NUM_SEGMENTS + 1):
            # The start of the segment, relative to this tensor.
            bound = max(0, total * segment // NUM_SEGMENTS - offset)
            bounds.append(size if bound >= size else bound - bound % _ALIGNMENT)
        ranges = enumerate(pairwise(bounds))
        pieces.append([Piece(segment, start, end) for segment, (start, end) in ranges if start < end])
        offset += size
    return pieces


class OptimizerShards:
    """The pieces of one optimizer's tensors that this rank holds."""

    def __init__(
        self, optimizer: Optimizer, keys: dict[Tensor, list[str]], pieces: dict[Tensor, list[Piece]], gather: Gather
    ) -> None:
        self._optimizer = optimizer
        self.keys = keys
        self._pieces = pieces
        self._gather = gather
        self.held = (1 << NUM_SEGMENTS) - 1
        # The optimizer's tensors for each held piece of a parameter, by their key in its state.
        self._tensors: dict[tuple[Tensor, Piece], dict[str, Tensor]] = {}
        # The location of every piece's tensors in the shared memory.
        self.views: dict[tuple[Tensor, Piece], dict[str, Tensor]] = {}

    def attach(self, view_of: Callable[[Tensor, str], Tensor]) -> None:
        """Use the shared memory, in which ``view_of`` locates a parameter's whole tensor by its key."""
        self.views = {
            (parameter, piece): {key: view_of(parameter, key).view(-1)[piece.start : piece.end] for key in keys}
            for parameter, keys in self.keys.items()
            for piece in self._pieces[parameter]
        }

    def save(self) -> None:
        """Cut any whole tensors in the optimizer's state into pieces, and move those on the CPU to shared memory."""
        self._cut_whole_tensors()
        for location, tensors in self._tensors.items():
            for key, tensor in tensors.items():
                if not is_on_device(tensor.device) and tensor is not (view := self.views[location][key]):
                    tensors[key] = view.copy_(tensor)

    def device_tensors(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the view in the shared memory and the values of each piece on a device."""
        for location, tensors in self._tensors.items():
            for key, tensor in tensors.items():
                if is_on_device(tensor.device):
                    yield self.views[location][key], tensor

    def release_host_copy(self) -> None:
        """Free the shared memory of the pieces that are not used from there."""
        for (parameter, piece), views in self.views.items():
            if is_on_device(parameter.device) or not self._holds(piece):
                for view in views.values():
                    release_pages(view)

    def begin_upload(self) -> list[Target]:
        """Free the pieces that :meth:`load` is about to replace, and return all that belong on a device."""
        self._tensors = {}
        return [
            Target(view, parameter.device)
            for (parameter, _), views in self.views.items()
            for view in views.values()
            if is_on_device(parameter.device)
        ]

    def load(self, read: Read) -> None:
        """Replace the held pieces with the stored ones."""
        self._tensors = {}
        self.hold(self.held, read)

    def hold(self, segments: int, read: Read = read_in_place) -> None:
        """Keep only the pieces of ``segments``. The missing ones are loaded from the shared memory."""
        self.held = segments
        self._tensors = {
            (parameter, piece): tensors for (parameter, piece), tensors in self._tensors.items() if self._holds(piece)
        }
        for (parameter, piece), views in self.views.items():
            if self._holds(piece) and (parameter, piece) not in self._tensors:
                state = self._optimizer.state.get(parameter, {})
                device = parameter.device
                self._tensors[parameter, piece] = {
                    key: read(view).to(device, copy=True) if is_on_device(device) else view
                    for key, view in views.items()
                    if state.get(key) is SHARDED
                }

    def step(
        self,
        original: Callable[[], Any],
        using_master_weights: Callable[[], AbstractContextManager[None]],
        closure: Callable[[], Any] | None = None,
    ) -> Any:
        """Run ``original``, the optimizer's step, on the held pieces. Then gather all other pieces."""
        if pytorch.has_step_hooks(self._optimizer):
            raise RuntimeError("a sharded optimizer cannot have step hooks; run their code around optimizer.step()")
        self._gather.require_update()
        # The closure may clip the gradients, so it must see whole parameters.
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self._cut_whole_tensors()
        with using_master_weights(), torch.no_grad():
            members = parameters_of(self._optimizer)
            stepped = [parameter for parameter in members if parameter in self.keys and parameter.grad is not None]
            flat = {parameter: parameter.detach().contiguous().view(-1) for parameter in stepped}
            with self._as_pieces(flat):
                original()
            pieces = ((piece, values) for parameter, values in flat.items() for piece in self._pieces[parameter])
            self._gather.gather([(piece.segment, values[piece.start : piece.end]) for piece, values in pieces])
            for parameter, values in flat.items():
                if not parameter.is_contiguous():
                    parameter.copy_(values.view(parameter.shape))
        return loss

    @contextmanager
    def _as_pieces(self, flat: dict[Tensor, Tensor]) -> Iterator[None]:
        """Replace the parameters in ``flat``, which has their flattened values, with their held pieces."""
        state = self._optimizer.state
        groups = self._optimizer.param_groups
        proxies = {parameter: self._create_proxies(parameter, values) for parameter, values in flat.items()}
        members = [group["params"] for group in groups]
        for group, parameters in zip(groups, members, strict=True):
            group["params"] = []
            for parameter in parameters:
                group["params"] += proxies[parameter].values() if parameter in proxies else [parameter]
        try:
            yield
        finally:
            for group, parameters in zip(groups, members, strict=True):
                group["params"] = parameters
            for parameter, by_piece in proxies.items():
                # The scalars of all pieces are equal. Those of the first one were updated in place.
                for piece, proxy in reversed(by_piece.items()):
                    values = state.pop(proxy)
                    tensors = {key: values[key] for key in self.keys[parameter] if torch.is_tensor(values.get(key))}
                    state[parameter] = {**values, **dict.fromkeys(tensors, SHARDED)}
                    if piece is not None:
                        self._tensors[parameter, piece] = tensors

    def _create_proxies(self, parameter: Tensor, values: Tensor) -> dict[Piece | None, Tensor]:
        """Give each held piece a gradient and a state. Without one, a dummy element advances the scalars."""
        assert parameter.grad is not None
        state = self._optimizer.state
        gradient = parameter.grad.reshape(-1)
        proxies: dict[Piece | None, Tensor] = {}
        held: list[Piece | None] = [piece for piece in self._pieces[parameter] if self._holds(piece)]
        for piece in held or [None]:
            proxy = values.new_zeros(1) if piece is None else values[piece.start : piece.end]
            proxy.grad = values.new_zeros(1) if piece is None else gradient[piece.start : piece.end]
            own = state[proxy] = {}
            for key, value in state.get(parameter, {}).items():
                if value is SHARDED:
                    own[key] = values.new_zeros(1) if piece is None else self._tensors[parameter, piece][key]
                else:
                    own[key] = value.clone() if proxies and torch.is_tensor(value) else value
            proxies[piece] = proxy
        return proxies

    def _cut_whole_tensors(self) -> None:
        """Take the held pieces of tensors that the constructor or ``load_state_dict`` has created."""
        for parameter, keys in self.keys.items():
            state = self._optimizer.state.get(parameter, {})
            for key in keys:
                if not torch.is_tensor(state.get(key)):
                    continue
                values = state[key].reshape(-1)
                state[key] = SHARDED
                for piece in filter(self._holds, self._pieces[parameter]):
                    self._tensors.setdefault((parameter, piece), {})[key] = values[piece.start : piece.end].clone()

    def _holds(self, piece: Piece) -> bool:
        return bool(self.held >> piece.segment & 1)
