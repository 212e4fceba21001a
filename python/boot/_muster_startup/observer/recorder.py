"""Records the batches and updates of one process. The records match the Rust type ``Observation``."""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ..polling import backing_off
from . import generators
from .plan import ObserverPlan
from .samples import Sample, describe_batch
from .updates import Update

# The longest wait for the other stock processes, which may need this one in a collective.
_EXIT_TIMEOUT_S = 60
_POLL_INTERVAL_S = 0.02


class TrainerView(NamedTuple):
    """Functions that return the current values of a framework's trainer."""

    model: Callable[[], nn.Module]
    device: Callable[[], torch.device]
    num_completed_steps: Callable[[], int]
    num_processes: Callable[[], int]
    # Returns the Rust type `Data`. It is called once training is over.
    examine_data: Callable[[], dict[str, Any]]
    describe_batch: Callable[[Any], list[Sample]] = describe_batch
    # The number of pipeline stages that run side by side. Each has consecutive ranks.
    num_stages: int = 1


class Recorder:
    """The observer of one trainer. It ends a stock run; the probe of the ``muster`` package ends an adapted one."""

    def __init__(self, plan: ObserverPlan, trainer: TrainerView) -> None:
        self._plan = plan
        self._trainer = trainer
        self._step = 0
        # Whether the forward and backward passes are running.
        self.is_computing = False
        # This step's batches by their ids, each with the one that is trained on. An adapter may pass a batch twice.
        self._batches: dict[int, tuple[object, object]] = {}
        # The optimizers' steps that are in progress. One may call another.
        self._updates: list[Update] = []
        self._has_low_precision = False
        register_optimizer_step_pre_hook(self._before_update)
        register_optimizer_step_post_hook(self._after_update)

    def take_batch(self, batch: object) -> object:
        """Record a batch, and return the one to train on."""
        if self._current_step() != self._step:
            self._begin_step()
        if id(batch) in self._batches:
            return self._batches[id(batch)][1]
        samples = [vars(sample) for sample in self._trainer.describe_batch(batch)]
        replacement = None
        if self._plan.replaces_batches:
            replacement = self._load_batch(len(self._batches))
        elif self._plan.is_stock:
            self._save_batch(batch, len(self._batches))
        self._write("batch", step=self._step, samples=samples, is_replaced=replacement is not None)
        chosen = batch if replacement is None else replacement
        self._batches[id(batch)] = (batch, chosen)
        return chosen

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Return the context of the forward and backward passes. Its seed gives equal batches the same noise."""
        with ExitStack() as stack:
            if self._plan.is_stock:
                stack.enter_context(nn.modules.module.register_module_forward_hook(self._after_forward))
            stack.enter_context(generators.seeded(self._step))
            self.is_computing = True
            yield
            self.is_computing = False
        if self._plan.varies_noise:
            generators.advance(generators.global_generators())

    def record_loss(self, loss: object) -> None:
        """Record the loss of a batch, if the framework scales it alike in both runs."""
        if type(loss) is Tensor and loss.numel() == 1 and math.isfinite(value := float(loss.detach())):
            self._write("loss", step=self._step, value=value)

    def finish(self) -> NoReturn:
        """End a stock process, once the others have their records too."""
        self._write("data", **self._trainer.examine_data())
        folder = Path(self._plan.records_folder)
        (folder / f"finished-{os.getpid()}").touch()
        deadline = time.monotonic() + _EXIT_TIMEOUT_S
        pauses = backing_off(_POLL_INTERVAL_S)
        while len(list(folder.glob("finished-*"))) < self._plan.num_processes and time.monotonic() < deadline:
            time.sleep(next(pauses))
        # Neither the script nor a shell around it may go on to save or publish a model.
        os._exit(1)

    def give_up(self, reason: str) -> NoReturn:
        """End a stock run that is not the equivalent of the adapted one."""
        self._write("obstacle", reason=reason)
        os._exit(1)

    def _current_step(self) -> int:
        return self._trainer.num_completed_steps() + 1

    def _begin_step(self) -> None:
        plan = self._plan
        if plan.is_stock and self._trainer.num_processes() != plan.num_processes:
            self.give_up(
                f"the stock trainer has a world size of {self._trainer.num_processes()} when it is started on"
                f" {plan.num_processes} processes; set Lightning's devices, or use_cpu=True for Transformers on CPUs"
            )
        if plan.varies_noise and not self._step:
            generators.advance(generators.owned_generators(self._trainer.model()))
        self._step = self._current_step()
        self._batches.clear()
        if plan.is_stock and self._step > plan.last_step:
            self.finish()

    def _batch_path(self, process: int, number: int) -> Path:
        return Path(self._plan.batches_folder, f"{self._step}-{process}-{number}.pt")

    def _save_batch(self, batch: object, number: int) -> None:
        path = self._batch_path(self._plan.processes[0], number)
        partial = path.with_suffix(".partial")
        # A batch that cannot be pickled is not replaced, which its record tells.
        with suppress(Exception):
            torch.save(batch, partial)
            partial.rename(path)

    def _load_batch(self, number: int) -> object:
        """Return the stock batch at a position in this process's step, or None if there is none."""
        paths = []
        for process in self._plan.processes:
            count = len(list(Path(self._plan.batches_folder).glob(f"{self._step}-{process}-*.pt")))
            paths += [self._batch_path(process, index) for index in range(count)]
        device = self._trainer.device()
        # Accelerate gives a CPU an index, which `torch.load` does not accept.
        location = "cpu" if device.type == "cpu" else device
        with suppress(Exception):
            return torch.load(paths[number], map_location=location, weights_only=False)
        return None

    def _after_forward(self, module: nn.Module, inputs: object, output: object) -> None:
        if isinstance(output, Tensor):
            # GPUs may multiply float32 matrices with fewer bits.
            self._has_low_precision |= output.dtype in (torch.float16, torch.bfloat16) or output.device.type != "cpu"

    def _before_update(self, optimizer: Optimizer, *_: object) -> None:
        # Lightning computes the last batch inside the optimizer's step, so the gradient is read afterwards.
        self._updates.append(Update(self._trainer.model(), optimizer))

    def _after_update(self, *_: object) -> None:
        update = self._updates.pop()
        if self._updates:
            return
        tensors = update.describe()
        # The first process of each stage describes that stage's parameters.
        if self._plan.processes[0] % (self._plan.num_ranks // self._trainer.num_stages) == 0:
            self._write("update", step=self._step, tensors=tensors, has_low_precision=self._has_low_precision)

    def _write(self, kind: str, **fields: object) -> None:
        with open(Path(self._plan.records_folder, f"observer-{os.getpid()}.jsonl"), "a") as file:
            file.write(json.dumps({"observed": {kind: fields}}) + "\n")
