"""Measures gradients in a way that can be compared between different numbers of shards.

Dropout, noise and batch normalization are expected to depend on the shards. They are turned off for the rest of the
process, so that they do not hide a loss that depends on the shards too.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from muster._data.generators import OwnedGenerators
from muster._data.sequential import IterableSource
from muster._data.sources import LoaderSource, Source
from muster._internals import pytorch
from muster._internals.library import Patch
from muster._probe.values import leaves
from muster._random import seed
from muster._state.state import State
from muster._tensors.dtensor import local
from muster._tensors.sparse import coalesce, stored_values
from muster._types import Batch

_SKETCH_LENGTH = 16

# The gradient that replaces a measured one. It is not 0, because some optimizers divide by its norm.
_CONSTANT_GRADIENT = 1e-12

# The value that replaces uniform and normal noise.
_CONSTANT_NOISE = 0.5


class SplitMeasurement:
    """Summarizes the gradient of each step, and the conditions under which it was computed."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._is_computing = self._is_loss_random = self._is_data_random = False
        # GPUs may multiply float32 matrices with fewer bits.
        self._has_low_precision = state.device.type != "cpu"
        self._data_sum = 0.0
        self._max_samples = 0
        for patch in pytorch.DROPOUTS:
            self._replace(patch, lambda original, input, *args, **kwargs: input.clone())
        for patch in pytorch.NOISES:
            self._replace(patch, _constant_noise)
        # Stochastic depth draws its masks with this method.
        self._replace(pytorch.BERNOULLI, lambda original, mask, *args, **kwargs: mask.fill_(1))
        if pytorch.ATTENTION:
            self._replace(pytorch.ATTENTION, _attention_without_dropout)
        self._replace(pytorch.BATCH_NORM, _batch_norm_with_fixed_statistics)
        for _, module in state.submodules:
            if isinstance(module, nn.RNNBase):
                module.dropout = 0.0
        nn.modules.module.register_module_forward_hook(self._after_forward)

    def record_read(self, source: Source) -> None:
        """Record whether the shard that was just read has used random numbers."""
        self._is_data_random |= has_drawn_since_seeding()
        if isinstance(source, LoaderSource | IterableSource):
            loader = source._loader if isinstance(source, IterableSource) else source._loader_plan.batches.loader
            self._is_data_random |= bool(OwnedGenerators(loader.collate_fn).states())

    @contextmanager
    def micro_batch(self, batch: Batch, num_samples: int) -> Iterator[None]:
        """Return the context in which the program computes a micro-batch."""
        for _, leaf in leaves("", batch):
            if isinstance(leaf, Tensor):
                values = leaf.detach().to_dense().double().nan_to_num(posinf=0, neginf=0)
                self._data_sum += float(values.square().sum())
        self._max_samples = max(self._max_samples, num_samples)
        self._is_computing = True
        yield
        self._is_computing = False
        self._is_loss_random |= has_drawn_since_seeding()

    def take_gradient(self) -> dict[str, Any]:
        """Summarize the step's gradient. Then replace it, so that rounding errors do not change the next weights."""
        sketches = []
        for name, parameter in self._state.parameters:
            if parameter.grad is not None:
                if (sketch := _sketch(local(parameter.grad).to_dense())).isfinite().all():
                    sketches.append((name, sketch.tolist()))
                if parameter.grad.is_sparse:
                    parameter.grad.data = coalesce(parameter.grad)
                stored_values(local(parameter.grad)).fill_(_CONSTANT_GRADIENT)
        loss = self._state.means.get("loss", numpy.nan)
        summary = {
            "sketches": sketches,
            "loss": loss if numpy.isfinite(loss) else None,
            "max_samples": self._max_samples,
            "data_sum": self._data_sum,
            "is_data_random": self._is_data_random,
            "is_loss_random": self._is_loss_random,
            "has_low_precision": self._has_low_precision,
        }
        self._data_sum = 0.0
        self._max_samples = 0
        self._is_loss_random = False
        return summary

    def _replace(self, patch: Patch, replacement: Callable[..., Tensor]) -> None:
        """Replace a function within micro-batches. The replacement receives the original as its first argument."""
        original = patch.current()

        def call(*args: Any, **kwargs: Any) -> Tensor:
            return replacement(original, *args, **kwargs) if self._is_computing else original(*args, **kwargs)

        patch.install(call)

    def _after_forward(self, module: nn.Module, inputs: object, output: object) -> None:
        self._has_low_precision |= isinstance(output, Tensor) and output.dtype in (torch.float16, torch.bfloat16)


def has_drawn_since_seeding() -> bool:
    """Return whether a global generator was used since Muster last seeded it. This seeds the generators again."""
    states = _generator_states()
    seed(torch.initial_seed())
    return states != _generator_states()


def _generator_states() -> list[Any]:
    states = [torch.get_rng_state()]
    if torch.cuda.is_initialized():
        states.append(torch.cuda.get_rng_state())
    _, key, position, *_ = numpy.random.get_state()
    return [random.getstate(), key.tobytes(), position, *(state.numpy().tobytes() for state in states)]


def _sketch(gradient: Tensor) -> Tensor:
    """Project a tensor to a few numbers that roughly preserve distances (a count sketch)."""
    values = gradient.detach().float().cpu().reshape(-1)
    signs = torch.empty_like(values).bernoulli_(generator=torch.Generator().manual_seed(0)).mul_(2).sub_(1)
    return F.pad(signs.mul_(values), (0, -len(values) % _SKETCH_LENGTH)).reshape(-1, _SKETCH_LENGTH).sum(0)


def _constant_noise(original: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
    devices = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
    with torch.random.fork_rng(devices):
        noise = original(*args, **kwargs)
    noise.detach().fill_(_CONSTANT_NOISE)
    return noise


def _attention_without_dropout(original: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
    names = ("query", "key", "value", "attn_mask", "dropout_p", "is_causal")
    return original(**{**dict(zip(names, args, strict=False)), **kwargs, "dropout_p": 0.0})


def _batch_norm_with_fixed_statistics(
    original: Callable[..., Tensor],
    input: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> Tensor:
    if running_mean is None or running_var is None:
        running_mean = (input if weight is None else weight).new_zeros(input.shape[1])
        running_var = running_mean + 1
    return original(input, running_mean, running_var, weight, bias, training=False, eps=eps)
