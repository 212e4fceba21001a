"""Reads and writes torchtitan's own checkpoints, so that a job can move between stock torchtitan and Muster."""

import copy
import hashlib
import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import fsspec
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor
from torchtitan.components.checkpointer import DATALOADER
from torchtitan.components.checkpointer.base import MODEL, ModelWrapper
from torchtitan.components.checkpointer.utils import canonical_fqn

import muster
from muster._adapt.torchtitan import _internals as internals
from muster._adapt.torchtitan.data import Slices

# A checkpoint is complete once it has one of these files.
_COMPLETION_FILES = (".metadata", "model.safetensors.index.json")
# The file that marks a checkpoint as written under Muster. It has a fingerprint of the weights, and the step of the
# checkpoint from which its job started, or -1.
_MARK_FILE = ".muster"


def load_frozen_parameters(engine: Any) -> None:
    """Load the frozen parameters, as every process must, because they are not part of a job's state."""
    named = (pair for part in engine.model_parts for pair in nn.Module.named_parameters(part, remove_duplicate=False))
    frozen = {canonical_fqn(name) for name, parameter in named if not parameter.requires_grad}
    if engine.config.checkpointer is None or not any(_gather(bool(frozen))):
        return

    def restrict(view: ModelWrapper) -> ModelWrapper:
        is_in_view = view.state_dict_key_filter or (lambda _: True)
        return ModelWrapper(view.model, state_dict_key_filter=lambda key: key in frozen and is_in_view(key))

    checkpointer = engine.checkpointer
    changes = {"states": {MODEL: restrict(checkpointer.states[MODEL])}, "exclude_from_loading": []}
    with _overriding(checkpointer, changes | internals.restrict_base_views(checkpointer, restrict)):
        checkpointer.load(step=engine.config.checkpointer.load_step)


class Checkpoints:
    """The checkpoints of a trainer that has a checkpointer. All members of one group call each method together."""

    def __init__(self, run: muster.Run, engine: Any, slices: Slices) -> None:
        self._run = run
        self._engine = engine
        self._checkpointer = engine.checkpointer
        self._slices = slices
        self._loaders = self._checkpointer.states[DATALOADER] = _LoaderStates(run, slices)
        # Replays and rewinds to the job's first steps need the checkpoint that it started from.
        is_exempt = self._checkpointer.purge_exempt or (lambda _: False)
        self._checkpointer.purge_exempt = lambda step: step == run.state["start"] or is_exempt(step)

    def load(self) -> None:
        """Start a job that has no state from the checkpoint that stock torchtitan would load."""
        start = self._run.state["start"] = _decide_once(self._find_start)
        self._loaders.is_loading = True
        # Without a folder, the checkpointer reads only `initial_load_path`.
        with _overriding(self._checkpointer, {} if start >= 0 else {"folder": os.devnull}):
            self._checkpointer.load(step=start)
        self._loaders.is_loading = False
        loaded = {number: state for of_member in _gather(self._loaders.loaded) for number, state in of_member.items()}
        self._loaders.loaded = {}
        if loaded or self._engine.num_completed_steps:
            positions = [loaded.get(number, 0) for number in range(self._slices.total)]
            self._run.start_at(self._engine.num_completed_steps, positions)

    def save(self) -> bool:
        """Write the checkpoint of the current step if one is due, unless it exists with these weights."""
        step = self._engine.num_completed_steps
        is_last = step == self._engine.config.training.steps
        if not internals.is_save_due(self._checkpointer, step, is_last):
            return False
        folder = internals.checkpoint_folder(self._checkpointer, step, is_last)
        is_needed = _decide_once(lambda: _claim(folder, self._mark()))
        return is_needed and bool(self._checkpointer.save(step, last_step=is_last))

    def wait(self) -> None:
        """Wait for an asynchronous save. After the next update, no group could write it again."""
        self._checkpointer.maybe_wait_for_saving()

    def take_over(self) -> None:
        """Complete the checkpoint of the last step, when this group becomes the first."""
        if problem := _decide_once(self._check_newer_checkpoint):
            raise SystemExit(f"error: {problem}")
        if self._run.step:
            self.save()

    def _find_start(self) -> int:
        """Return the step of the checkpoint to start from, or -1."""
        if (chosen := self._engine.config.checkpointer.load_step) != -1:
            return int(chosen)
        newest = internals.newest_step(self._checkpointer)
        mark = _read_mark(internals.checkpoint_folder(self._checkpointer, newest)) if self._run.is_replay else None
        return mark["start"] if mark else newest

    def _mark(self) -> dict[str, Any]:
        return {"weights": _fingerprint(self._engine.model_parts), "start": self._run.state["start"]}

    def _check_newer_checkpoint(self) -> str | None:
        """Return a problem if the folder is ahead of the job through another's work. If it is the job's own, say so."""
        config = self._engine.config.checkpointer
        step = self._engine.num_completed_steps
        newest = internals.newest_step(self._checkpointer)
        if newest <= step or config.load_only or config.load_step != -1:
            return None
        folder = internals.checkpoint_folder(self._checkpointer, newest)
        advice = "to continue from that checkpoint, pass --fresh"
        if not _read_mark(folder):
            return (
                f"this job is at step {step}, and would overwrite {folder}, which it has not written; {advice}, or else"
                " give the job another output folder"
            )
        print(f"note: this job continues at step {step}, before {folder}; {advice}", file=sys.stderr, flush=True)
        return None


class _LoaderStates:
    """Stands in for the stock loader in checkpoints. It has the states of this member's slice of every shard."""

    def __init__(self, run: muster.Run, slices: Slices) -> None:
        self._run = run
        self._slices = slices
        self.is_loading = False
        self.loaded: dict[int, dict[str, Any]] = {}

    def state_dict(self) -> dict[str, Any]:
        if not self.is_loading:
            states = [self._run.stream_position(number) for number in self._slices.own]
            return {key: value for state in states for key, value in state.items()}
        # PyTorch reads only the values that these states have.
        for number in self._slices.own:
            with closing(self._slices.open(number)) as loader:
                self.loaded[number] = copy.deepcopy(loader.state_dict())
        return {key: value for state in self.loaded.values() for key, value in state.items()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.loaded = {number: {key: state_dict[key] for key in state} for number, state in self.loaded.items()}
        # The loader refuses the state of another data-parallel degree.
        number = self._slices.own[0]
        with closing(self._slices.open(number)) as loader:
            loader.load_state_dict(copy.deepcopy(self.loaded[number]))


def _read_mark(folder: str) -> Any:
    """Return the mark of a complete checkpoint, or None."""
    files, path = fsspec.url_to_fs(f"{folder}/{_MARK_FILE}")
    return json.loads(files.cat_file(path)) if files.exists(path) else None


def _claim(folder: str, mark: dict[str, Any]) -> bool:
    """Prepare a folder for a checkpoint. Returns False if it already has a complete one with this mark."""
    files, path = fsspec.url_to_fs(folder)
    completions = [each for name in _COMPLETION_FILES if files.exists(each := f"{path}/{name}")]
    if completions and _read_mark(folder) == mark:
        return False
    # A failure must not leave a mixture of two checkpoints that looks complete.
    for completion in completions:
        files.rm_file(completion)
    files.makedirs(path, exist_ok=True)
    files.pipe_file(f"{path}/{_MARK_FILE}", json.dumps(mark).encode())
    return True


def _fingerprint(parts: list[nn.Module]) -> str:
    """Return a digest of the sums of this member's parts of the weights. It does not communicate."""
    weights = (parameter.detach() for part in parts for parameter in nn.Module.parameters(part))
    sums = [(each.to_local() if isinstance(each, DTensor) else each).sum(dtype=torch.float32) for each in weights]
    return hashlib.sha256(repr(torch.stack(sums).tolist()).encode()).hexdigest()


@contextmanager
def _overriding(owner: object, values: dict[str, Any]) -> Iterator[None]:
    previous = {name: getattr(owner, name) for name in values}
    vars(owner).update(values)
    yield
    vars(owner).update(previous)


def _decide_once(decide: Callable[[], Any]) -> Any:
    """Return the result of a function that only the first member calls."""
    values = [decide() if dist.get_rank() == 0 else None]
    dist.broadcast_object_list(values, src=0)
    return values[0]


def _gather(value: object) -> list[Any]:
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values
