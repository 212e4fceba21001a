"""Detects objects whose state a restart would lose, or that would depend on the batches that a rank computes."""

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from accelerate import Accelerator
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Sampler

from muster._scan.digests import tensor_digests
from muster._scan.generators import GENERATORS, GLOBAL_GENERATORS, generator_state
from muster._scan.graph import Kind, Named, children, kind_of, walk
from muster._serialize import dumps
from muster._tensors import traversal
from muster.accelerate._variables import script_variables

# A longer list of tensors is taken for a dataset.
_MAX_COPIES = 4096

# The numbers and the tensors' checksums of each object, by the object's name and the value's place in it.
Digests = dict[tuple[str, object], object]


class Objects:
    """The objects of the script that have a ``state_dict``. ``saved`` are the prepared and the ``registered`` ones."""

    def __init__(self, saved: Sequence[Any], registered: Sequence[object]) -> None:
        self.saved_ids = _with_members(saved)
        self._registered = {type(each).__name__ + "'" * number: each for number, each in enumerate(registered)}
        variables = script_variables(self.saved_ids)
        self._unsaved = {name: self._unsaved_part(each) for name, each in variables.items() if _is_stateful(each)}
        modules = [part for part in saved if isinstance(part, nn.Module)]
        stored = {
            tensor.data_ptr() for part in modules for tensor in (*traversal.parameters(part), *traversal.buffers(part))
        }
        self._unsaved.update({name: [each] for name, each in variables.items() if _has_copies(each, stored)})
        self._generators = {
            name: each
            for name, each in variables.items()
            if issubclass(type(each), GENERATORS) and each not in GLOBAL_GENERATORS
        }
        self._initial = _digest(self._unsaved)

    def check_unsaved(self) -> None:
        """Raise an error if an object that is not saved has changed."""
        if name := _changed(self._initial, _digest(self._unsaved)):
            raise RuntimeError(
                f"{name} changes during training, but is not saved, so a restart would lose its state; pass it to"
                f" accelerator.prepare, or call accelerator.register_for_checkpointing({name}) before the loop, which"
                " needs the methods state_dict and load_state_dict"
            )

    def digest_registered(self) -> Digests:
        """Return the argument for a later :meth:`check_registered`."""
        return _digest(self._registered)

    def check_registered(self, before: Digests) -> None:
        """Raise an error if a registered object has changed in code that runs for every batch."""
        if name := _changed(before, self.digest_registered()).rstrip("'"):
            raise RuntimeError(
                f"the registered {name} changes with every batch, whose number in a step depends on the number of"
                " ranks; change it only under `if accelerator.sync_gradients`"
            )

    def digest_generators(self) -> Digests:
        """Return the argument for a later :meth:`check_generators`."""
        return {(name, None): dumps(generator_state(each)) for name, each in self._generators.items()}

    def check_generators(self, before: Digests) -> None:
        """Raise an error if a forward pass has drawn from one of the script's own generators."""
        if name := _changed(before, self.digest_generators()):
            raise RuntimeError(
                f"training draws random numbers from {name}, whose state would depend on the batches that this rank has"
                " computed; use the global generators, which Muster seeds for each batch"
            )

    def _unsaved_part(self, value: object) -> Any:
        if isinstance(value, nn.Module):
            return [parameter for parameter in traversal.parameters(value) if id(parameter) not in self.saved_ids]
        return value


def _is_stateful(value: object) -> bool:
    kind = type(value)
    if not hasattr(kind, "state_dict") or issubclass(kind, DataLoader | Dataset | Sampler):
        return False
    # The `state_dict` of a trainer repeats those of its members.
    return not any(issubclass(type(member), Accelerator) for member in getattr(value, "__dict__", {}).values())


def _has_copies(value: Any, stored: set[int]) -> bool:
    """Return whether a value is a collection of tensors outside the models, such as a hand-written moving average."""
    items = value.values() if type(value) in (dict, OrderedDict) else value
    if type(value) not in (list, dict, OrderedDict) or not 0 < len(items) <= _MAX_COPIES:
        return False
    are_copies = all(type(item) is Tensor and not item.is_sparse and item.data_ptr() not in stored for item in items)
    return are_copies and any(item.dim() for item in items)


def _with_members(objects: Sequence[object]) -> set[int]:
    """Return the ``id`` of each object, and of those that its state includes, such as a wrapped scheduler."""
    found = set()
    pending = list(objects)
    while pending:
        if id(value := pending.pop()) in found:
            continue
        found.add(id(value))
        if isinstance(value, nn.Module):
            found.update(map(id, traversal.parameters(value)))
            continue
        for member in getattr(value, "__dict__", {}).values():
            items = member if type(member) in (list, tuple) else [member]
            pending += [item for item in items if hasattr(type(item), "state_dict")]
    return found


def _digest(objects: Mapping[str, Any]) -> Digests:
    digests: Digests = {}
    for name, value in objects.items():
        state: Any = list(traversal.parameters(value)) if isinstance(value, nn.Module) else value
        if type(state) is not list:
            state = state.state_dict()
        parts = list(walk([("", state)], _items))
        digests[name, None] = repr([len(parts), *(part for _, part in parts if isinstance(part, int | float))])
        tensors = {path: part for path, part in parts if isinstance(part, Tensor)}
        for (path, tensor), checksum in zip(tensors.items(), tensor_digests(tensors.values()), strict=True):
            # A frozen model may be offloaded or converted between steps.
            digests[name, (path, tensor.dtype, tensor.device)] = checksum
    return digests


def _items(name: str, value: object) -> Iterable[Named]:
    return children(name, value) if kind_of(value) is Kind.CONTAINER else ()


def _changed(before: Digests, after: Digests) -> str:
    return next((key[0] for key, value in before.items() if after.get(key, value) != value), "")
