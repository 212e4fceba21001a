"""Shares what steps add to the attributes of the ``LightningModule`` and the callbacks.

Each rank runs ``training_step`` and ``validation_step`` on only some of the samples. This module records the items that
those methods add to lists and dicts, so that every rank can replay them.
"""

import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch
from lightning.pytorch import LightningDataModule, LightningModule, Trainer
from lightning.pytorch.callbacks import ProgressBar
from torch import Tensor, nn
from torch.utils.data import Dataset
from torchmetrics import Metric

from muster._internals import pytorch
from muster._origin import is_installed
from muster._scan.clocks import clock_of
from muster._scan.exclusions import local_keys
from muster._scan.graph import SCALARS
from muster._scan.owners import Attribute
from muster._tensors import traversal
from muster._tensors.memory import is_on_device
from muster._types import StateDict
from muster._warnings import refusal_error
from muster.lightning import _internals as internals
from muster.lightning._code import is_library, reads_collection
from muster.lightning._merge import Merger, UnmergeableError
from muster.lightning._packing import pack_placed, unpack_placed

# Containers are compared by their length and their first `_MAX_ITEMS` items, up to `_MAX_DEPTH` levels deep.
_MAX_ITEMS = 64
_MAX_DEPTH = 4

_SCALARS = tuple(SCALARS)

# The attributes that Lightning and PyTorch manage.
MANAGED = {*vars(LightningModule()), *vars(LightningDataModule()), internals.HPARAMS_NAME, "log", "log_dict"}

# The owner's name, the attribute's name, and keys within its value.
Path = tuple[Any, ...]
# A kind ("append", "insert" or "other"), a path, and the new items or value.
Change = tuple[str, Path, Any]


@dataclass(frozen=True)
class Snapshot:
    """The structure of a value, with references to its contents."""

    value: Any
    # The length of a container, or the version of a tensor.
    size: int
    children: dict[Any, "Snapshot"]

    @staticmethod
    def of(value: object, depth: int = 0) -> "Snapshot":
        items = _items(value) if depth < _MAX_DEPTH else ()
        return Snapshot(value, _size(value), {key: Snapshot.of(item, depth + 1) for key, item in items})

    def changes(self, value: Any, path: Path = ()) -> Iterator[Change]:
        """Yield the differences between this snapshot and ``value``."""
        if value is not self.value:
            if not (type(value) is type(self.value) and isinstance(value, _SCALARS) and value == self.value):
                yield "other", path, None
            return
        size = _size(value)
        contents = _contents(value)
        if size < self.size or (size != self.size and not isinstance(value, list | dict)):
            yield "other", path, None
            return
        for key, child in self.children.items():
            if isinstance(contents, dict) and key not in contents:
                yield "other", path, None
            else:
                yield from child.changes(contents[key], (*path, key))
        if size > self.size and isinstance(value, list):
            yield "append", path, value[self.size :]
        elif size > self.size:
            yield from (("insert", (*path, key), value[key]) for key in islice(value, self.size, None))


class Attributes:
    """The attributes of the module, of its submodules that collect outputs, and of the user's callbacks."""

    def __init__(self, trainer: Trainer) -> None:
        self._module = module = trainer.lightning_module
        others = [part for part in (trainer.datamodule, *trainer.callbacks) if not isinstance(part, ProgressBar)]
        self.owners: dict[str, Any] = {}
        for owner in (module, *(part for part in others if not is_library(type(part)))):
            # Lightning creates `hparams` on first use, which may happen only on rank 0.
            getattr(owner, "hparams", None)
            name = type(owner).__name__
            self.owners[f"{name} {len(self.owners)}" if name in self.owners else name] = owner
        # Other attributes of submodules are usually caches.
        self._submodule_lists = {
            f"{type(module).__name__}.{name}": (part, keys)
            for name, part in traversal.named_modules(module)
            if name and not isinstance(part, Metric)
            if (keys := [key for key, value in vars(part).items() if type(value) is list and not value])
        }
        self._local = {
            (name, key) for name in (*self.owners, *self._submodule_lists) for key in local_keys(self._owner(name))
        }
        # The attributes to which steps have added.
        self.collections: set[Attribute] = set()
        # Whether each list receives items per sample, rather than per batch.
        self._is_per_sample: dict[str, bool] = {}
        # Version 0.3.0 collected all tensors on the CPU. Its jobs keep doing so, or their lists would mix devices.
        self._collects_on_cpu = False
        self._snapshot_time = time.monotonic()

    def can_grow(self) -> bool:
        """Return whether any attribute may collect outputs or hold a copy of the model."""
        return any(
            isinstance(value, list | dict) or hasattr(type(value), "state_dict")
            for attribute, value in self._attributes()
            if attribute[1] != internals.HPARAMS
        )

    def values(self) -> Iterator[tuple[str, Any]]:
        """Yield the name and value of each attribute, and of the items in it."""
        for attribute, value in self._attributes():
            yield _describe(attribute), value
            yield from ((_describe((*attribute, key)), item) for key, item in _items(value))

    def snapshot(self) -> dict[Path, Snapshot]:
        """Return the current structure of all attributes."""
        self._snapshot_time = time.monotonic()
        return {attribute: Snapshot.of(value) for attribute, value in self._attributes()}

    def additions(self, before: dict[Path, Snapshot], hook: str) -> list[Change]:
        """Return what a hook has added to lists and dicts. Raises an error for any other change."""
        found = [change for attribute, value in self._attributes() for change in _changes(before, attribute, value)]
        found = [change for change in found if not clock_of(self._find(change[1][:2]), since=self._snapshot_time)]
        for kind, path, _ in found:
            if kind == "other":
                raise self._step_error(f"{hook} changed {_describe(path)}", path)
        return found

    def read_collections(self, additions: Sequence[Change], hook: str) -> list[str]:
        """Return the names of the collections to which a hook has added, and which its code also seems to read."""
        method = getattr(self._module, hook)
        paths = [path for _, path, _ in additions if self._owner(path[0]) is self._module]
        return [_describe(path[:2]) for path in paths if reads_collection(method, path[1])]

    def undo(self, additions: Sequence[Change]) -> None:
        """Remove the additions of a step."""
        for kind, path, items in additions:
            if kind == "append":
                del self._find(path)[-len(items) :]
            else:
                del self._find(path[:-1])[path[-1]]

    def pack(self, additions: Sequence[Change]) -> list[Change]:
        """Serialize additions. A new list in a dict is recorded as an append, since other batches create it too."""
        packed = []
        for kind, path, value in additions:
            if kind == "insert" and isinstance(value, dict) and all(type(item) is list for item in value.values()):
                packed += self.pack([(kind, (*path, key), item) for key, item in value.items()])
            else:
                packed.append(("append" if type(value) is list else kind, path, pack_placed(_describe(path), value)))
        return packed

    def replay(self, micro_batches: Sequence[Sequence[Change]], merger: Merger) -> None:
        """Apply the additions of a batch's micro-batches."""
        appended: dict[Path, list[list[Any]]] = defaultdict(lambda: [[] for _ in micro_batches])
        device = torch.device("cpu") if self._collects_on_cpu else self._module.device
        for number, changes in enumerate(micro_batches):
            for kind, path, data in changes:
                self.collections.add((path[0], path[1]))
                if kind == "append":
                    appended[path][number] = unpack_placed(data, device)
                elif path[-1] in self._find(path[:-1]):
                    raise self._step_error(f"several micro-batches set {_describe(path)}", path)
                else:
                    self._find(path[:-1])[path[-1]] = unpack_placed(data, device)
        for path, lists in appended.items():
            self._find(path, create=True).extend(self._merge_items(path, lists, merger))

    def state_dict(self) -> StateDict:
        """Return how the items of each list are merged."""
        state: dict[str, Any] = {"is_per_sample": sorted(self._is_per_sample.items())}
        if self._collects_on_cpu:
            state["on_cpu"] = True
        return state

    def load_state_dict(self, state: StateDict) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        self._is_per_sample = dict(state["is_per_sample"])
        is_earlier_release = "values" in state
        self._collects_on_cpu = "on_cpu" in state or (is_earlier_release and is_on_device(self._module.device))

    def _merge_items(self, path: Path, lists: list[list[Any]], merger: Merger) -> list[Any]:
        """Return the items that the whole batch would have appended."""
        name = _describe(path)
        counts = [len(items) for items in lists]
        if not merger.is_split or not any(counts):
            return [item for items in lists for item in items]
        matches_samples = counts == merger.sizes
        # In a later batch the counts may match by coincidence, so keep the decision made for the first batch.
        is_per_sample = self._is_per_sample.get(name, matches_samples and counts[0] > 1) or len(set(counts)) > 1
        if not is_per_sample:
            try:
                merged = [merger.merge(column) for column in zip(*lists, strict=True)]
            except UnmergeableError as error:
                if not matches_samples:
                    raise refusal_error(
                        f"training_step appends to {name} {error}, so the item for the whole batch does not follow from"
                        f" those of its {len(lists)} micro-batches; append the loss, values that you also pass to"
                        " self.log, or tensors with one row per sample. Or keep batches whole, with as many shards as"
                        " accumulate_grad_batches",
                        RuntimeError,
                    ) from None
            else:
                self._is_per_sample.setdefault(name, False)
                return merged
        self._is_per_sample.setdefault(name, True)
        return [item for items in lists for item in items]

    def _step_error(self, problem: str, path: Path) -> BaseException:
        declaration = f'set muster_local = ["{path[1]}"] on the object before fit'
        if is_installed(type(self._owner(path[0])).__module__):
            advice = f"if that is only a cache, {declaration}; otherwise use `muster run --torchrun` without an adapter"
        else:
            advice = (
                'append to a list, update a torchmetrics metric or use self.log(..., reduce_fx="sum") instead. For a'
                f" cache or a timing, {declaration}"
            )
        return refusal_error(f"{problem}, but each rank runs it on only some of the samples; {advice}", RuntimeError)

    def _attributes(self) -> Iterator[tuple[Path, Any]]:
        for name, owner in self.owners.items():
            yield from (
                ((name, key), value)
                for key, value in vars(owner).items()
                if key not in MANAGED and (name, key) not in self._local
            )
        for name, (part, keys) in self._submodule_lists.items():
            yield from (((name, key), vars(part).get(key)) for key in keys if (name, key) not in self._local)

    def _owner(self, name: str) -> Any:
        return self.owners[name] if name in self.owners else self._submodule_lists[name][0]

    def _find(self, path: Path, create: bool = False) -> Any:
        """Return the value at a path. With ``create``, missing dicts and the final list are added."""
        value = vars(self._owner(path[0]))[path[1]]
        for depth, key in enumerate(path[2:], 3):
            contents = _contents(value)
            if create and isinstance(contents, dict) and not isinstance(contents, defaultdict):
                contents.setdefault(key, [] if depth == len(path) else {})
            value = contents[key]
        return value


def _changes(before: dict[Path, Snapshot], attribute: Path, value: object) -> Iterator[Change]:
    # A class that is created on first use, such as a named tuple for the outputs, does not depend on the samples.
    if isinstance(value, type) and (attribute not in before or before[attribute].value is None):
        return
    if attribute in before:
        yield from before[attribute].changes(value, attribute)
    else:
        yield "other", attribute, None


def _is_data_object(value: object) -> bool:
    """Return whether a value is a user-defined object that holds only data, such as a running average."""
    if is_library(type(value)) or isinstance(value, nn.Module | Dataset) or not hasattr(value, "__dict__"):
        return False
    return all(isinstance(item, (*_SCALARS, Tensor, list, tuple, dict, deque)) for item in vars(value).values())


def _contents(value: object) -> Any:
    return vars(value) if not isinstance(value, (*_SCALARS, list, dict)) and _is_data_object(value) else value


def _items(value: object) -> Iterator[tuple[Any, Any]]:
    contents = _contents(value)
    if isinstance(contents, dict):
        return islice(contents.items(), _MAX_ITEMS)
    return islice(enumerate(contents if isinstance(contents, list | tuple | deque) else ()), _MAX_ITEMS)


def _size(value: object) -> int:
    if isinstance(value, Tensor):
        return 0 if value.is_inference() else pytorch.tensor_version(value)
    contents = _contents(value)
    return len(contents) if isinstance(contents, list | dict | set | deque) else 0


def _describe(path: Path) -> str:
    return f"{path[0]}.{path[1]}" + "".join(f"[{key!r}]" for key in path[2:])
