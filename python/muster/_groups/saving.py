"""Encodes and reads a member's state and mean gradient, for checkpoints, shadow copies and joining groups."""

from typing import Any

import torch

from muster._groups import files
from muster._groups.results import Mean
from muster._groups.state import GroupState
from muster._results import Results
from muster._serialize import dumps, loads
from muster._tensors.dtensor import local


def encode_state(state: GroupState, origin: dict[str, Any]) -> list[torch.Tensor]:
    """Return the contents of a file with the saved state and a description of this group."""
    objects = dumps({**state.saved_objects(), "origin": origin})
    return files.encode_state(state.layout, state.saved_tensors, state.optimizers, objects, state.own.tensors)


def encode_mean(state: GroupState, mean: Mean) -> list[torch.Tensor]:
    """Return the contents of a file with the inputs of an update."""
    gradients = {name: tensor for (name, _), tensor in zip(state.parameters, mean.tensors, strict=True)}
    slices = [[vars(result) for result in results] for results in mean.slices]
    return files.encode_gradients(state.layout, gradients | mean.buffers, dumps((slices, mean.digest)))


def estimate_shadow_bytes(state: GroupState) -> int:
    """Return the size of two states and one mean. Optimizers other than SGD are assumed to be as large as Adam."""
    tensors = [*state.live_tensors.values(), *state.own.possible_tensors()]
    trained = {id(parameter) for _, parameter in state.parameters}
    for optimizer in state.optimizers:
        for group in optimizer.param_groups:
            num_slots = 3 if group.get("amsgrad") else 2
            if isinstance(optimizer, torch.optim.SGD):
                num_slots = 1 if group["momentum"] else 0
            tensors += num_slots * [parameter for parameter in group["params"] if id(parameter) in trained]
    state_bytes = sum(local(tensor).numel() * tensor.element_size() for tensor in tensors)
    return 2 * state_bytes + 4 * sum(shape.numel() for shape in state.local_shapes)


class Loader:
    """Collects this member's tensors from the files of one saved state."""

    def __init__(self, state: GroupState, has_mean: bool) -> None:
        self._state = state
        self._reader = files.StateReader(state.layout, state.live_tensors, state.optimizers, state.device)
        self._gradients = {
            name: torch.empty(shape, dtype=torch.float32, device=state.device)
            for (name, _), shape in zip(state.parameters, state.local_shapes, strict=True)
            if has_mean
        }
        self._buffers = {
            name: torch.empty_like(local(buffer), device="cpu") for name, buffer in state.buffers.named if has_mean
        }
        self._mean_reader = files.GradientReader(state.layout, self._gradients | self._buffers)

    def read(self, state: str, mean: str | None = None, is_last: bool = True) -> bool:
        """Read the files of one position, and return whether all tensors are complete."""
        if mean:
            self._mean_reader.read(mean, is_last)
        return self._reader.read(state, is_last)

    def load_objects(self) -> dict[str, Any]:
        """Restore the rest of the state, once all tensors are complete. Returns the description of its group."""
        objects = self._objects()
        self._state.load_objects(objects, self._reader.own)
        return objects["origin"]

    def _objects(self) -> dict[str, Any]:
        """Return the saved objects that apply to this member."""
        saved = [loads(data) for _, data in sorted(self._reader.objects.items())]
        if same := [objects for objects in saved if objects["stage"] == self._state.stage]:
            return same[0]
        # The field `toggled` has indices of parameters.
        if len({objects["fields"] for objects in saved}) > 1 or loads(saved[0]["fields"])["toggled"]:
            raise RuntimeError(
                "the saved members have their own optimizer settings, schedulers or unfrozen parameters, so the layers"
                " cannot be divided in another way; resume with the previous layout"
            )
        return saved[0]

    def mean(self) -> Mean | None:
        """Return the inputs of the next update, if they were saved."""
        if not self._mean_reader.is_complete:
            return None
        slices, digest = loads(next(iter(self._mean_reader.objects.values())))
        results = [[Results(**fields) for fields in each] for each in slices]
        buffers = {name: values for name, values in self._buffers.items() if name in self._mean_reader.names}
        return Mean([*self._gradients.values()], results, digest, buffers)
