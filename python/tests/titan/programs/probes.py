"""Appends what each of torchtitan's processes does to the file in ``TRACE``, and performs the planned kills."""

import json
import os
import socket
import weakref
from dataclasses import dataclass
from functools import wraps
from pathlib import Path

import torch
from kills import kill_point
from torch.distributed.checkpoint import FileSystemWriter
from torchtitan.components.optim import LRSchedulersContainer
from torchtitan.observability.metrics import BaseLogger
from torchtitan.training_engine import TrainingEngine

_engines = weakref.WeakSet()


class TraceLogger(BaseLogger):
    """A tracker, which gets the losses with all their digits."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseLogger.Config):
        pass

    def __init__(self, config, **_):
        pass

    def log(self, metrics, step):
        for name, event in (("loss_metrics/global_avg_loss", "loss"), ("validation_metrics/loss", "validation loss")):
            if name in metrics:
                note(event, step, value=float(metrics[name]))


def note(event, step=None, **fields):
    with open(os.environ["TRACE"], "a") as file:
        file.write(json.dumps({"event": event, "step": step, "pid": os.getpid(), **fields}) + "\n")


def on_forward(module, query):
    if not module.training:
        _reach("validation", _num_completed_steps())
        return
    step = _num_completed_steps() + 1
    _reach("forward", step)
    if query.requires_grad:
        query.register_hook(lambda _: note("backward", step))


def install(watches_buckets):
    _before(TrainingEngine, "initialize", _engines.add)
    # The optimizer has already changed the weights at this point.
    _before(LRSchedulersContainer, "step", lambda _: _reach("update", _num_completed_steps() + 1))
    _before(FileSystemWriter, "write_data", _on_save)
    if watches_buckets:
        from muster._reduction.all_reduce import AllReduce

        _before(AllReduce, "start_next", lambda _: note("bucket", _num_completed_steps() + 1))


def _on_save(writer):
    if (name := Path(writer.path).name).startswith("step-"):
        _reach("save", int(name.removeprefix("step-")))


def _num_completed_steps():
    (engine,) = _engines
    return engine.num_completed_steps


def _reach(point, step):
    is_first = torch.distributed.get_rank() == 0
    note(point, step, is_first=is_first, host=socket.gethostname())
    kill_point(point, step, is_first)


def _before(owner, name, action):
    original = getattr(owner, name)

    @wraps(original)
    def method(self, *args, **kwargs):
        action(self)
        return original(self, *args, **kwargs)

    setattr(owner, name, method)
