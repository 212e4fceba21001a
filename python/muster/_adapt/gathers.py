"""Accelerate's collectives in a batch.

In the program's own code, they return the values of only one shard. Most such calls serve a log, and get a warning. The
program is refused if the result enters its loss. The calls of Transformers' models go to ``model_sums``.
"""

import sys
from collections.abc import Callable, Sequence
from functools import cache, partial, wraps
from typing import Any, NoReturn

import accelerate
import torch
from accelerate.utils import operations

from muster._adapt._internals import ACCELERATE
from muster._adapter.model_sums import MODEL_SUMS, Collective
from muster._host.startup import ProcessView
from muster._internals import frames
from muster._origin import is_model_module
from muster._scan.exclusions import instance_dict
from muster._warnings import warn

_METHODS = ("gather", "gather_for_metrics", "reduce")
_FUNCTIONS = ("gather", "gather_object", "reduce")

_warned: set[str] = set()


class _Gathered(torch.Tensor):
    """The result of a collective, and all that is computed from it. It must not meet a tensor with a gradient."""

    refuse: Callable[[], NoReturn]

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Sequence[type], args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = super().__torch_function__(func, types, args, kwargs)  # type: ignore[no-untyped-call]
        if isinstance(result, cls) and result.grad_fn is not None:
            _Gathered.refuse()
        return result


@cache
def install(view: ProcessView) -> None:
    """Patch the collectives, also in the program's and the models' modules that have imported them."""
    for name in _METHODS:
        ACCELERATE.patch(name, of=accelerate.Accelerator).wrap(_watching, view=view, name=f"accelerator.{name}")
    for name in _FUNCTIONS:
        function = getattr(operations, name)
        wrapper = _watching(function, view, f"accelerate.utils.{name}")
        ACCELERATE.patch(name, of=accelerate.utils).install(wrapper)
        for names in _watched_namespaces(view):
            if names.get(name) is function:
                names[name] = wrapper


def _watched_namespaces(view: ProcessView) -> list[dict[str, Any]]:
    modules = list(sys.modules.items())
    return [instance_dict(module) for name, module in modules if view.is_program_module(name) or is_model_module(name)]


def _watching(original: Callable[..., Any], view: ProcessView, name: str) -> Callable[..., Any]:
    @wraps(original)
    def collective(*args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        frame = frames.frame_outside_module()
        if MODEL_SUMS.includes(frame):
            return _over_shards(view, Collective(name, view.line_of(frame)), result, *args[1:], **kwargs)
        if view.shard is None or not view.is_program(frame):
            return result
        line = view.line_of(frame)
        if view.is_first and name not in _warned:
            _warned.add(name)
            warn(f"{name} at {line} returns the values of one shard, and not those of all processes", kind="unknowable")
        _Gathered.refuse = partial(view.refuse, name, line, "the loss would use the values of only one shard")
        return operations.recursively_apply(lambda tensor: tensor.detach().as_subclass(_Gathered), result)

    return collective


def _over_shards(
    view: ProcessView, collective: Collective, own: Any, reduction: str = "mean", *_: Any, **__: Any
) -> Any:
    """Return the result of a model's call on all shards, given its result on this one."""
    if collective.name != "accelerate.utils.reduce" or reduction not in ("mean", "sum"):
        collective.refuse("the shards can only sum a value")

    def reduce(term: torch.Tensor) -> torch.Tensor:
        total = MODEL_SUMS.sum(term, *collective)
        return total / view.num_replicas if reduction == "mean" else total

    return operations.recursively_apply(reduce, own)
