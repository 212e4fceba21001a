"""Inspection of the user's hooks, for the decisions that are due before they first run."""

import dis
import inspect
import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from types import CodeType
from typing import Any

from muster import _origin as origin

# The instructions that consume a whole collection, in any version of Python.
_READ_OPCODES = re.compile(r"CALL|JUMP|TO_BOOL|UNARY_NOT|GET_ITER")

_UNFREEZING = re.compile(r"requires_grad_|freeze|trainable")

_AVERAGING = re.compile(r"(mul|lerp)_$|(^|_)(ema|momentum|update_parameters)($|_)")


def is_library(value: object) -> bool:
    """Return whether a class or function belongs to Lightning, PyTorch or Python itself."""
    module = getattr(value, "__module__", None) or ""
    is_named_so = module.partition(".")[0] in ("lightning", "pytorch_lightning", "torch", "torchmetrics")
    return origin.of_module(module) == (origin.FRAMEWORK if is_named_so else origin.PYTHON)


def uses_argument(hook: Any, position: int) -> bool:
    """Return whether a bound hook may read its positional argument number ``position``."""
    code = getattr(inspect.unwrap(hook), "__code__", None)
    if code is None:
        return True
    parameters = list(inspect.signature(hook).parameters.values())[: position + 1]
    if not parameters:
        return False
    name = next((each for each in parameters if each.kind is each.VAR_POSITIONAL), parameters[-1]).name
    # Newer versions of Python load two variables in one instruction.
    loaded = (each.argval for each in dis.get_instructions(code) if "LOAD_FAST" in each.opname)
    is_loaded = any(name in names if isinstance(names, tuple) else name == names for names in loaded)
    return is_loaded or name in code.co_cellvars or "locals" in code.co_names


def may_unfreeze(owner: object) -> bool:
    """Return whether one of the ``on_train_*`` or ``on_validation_*`` hooks seems to make parameters trainable."""
    hooks = (getattr(owner, name) for name in dir(type(owner)) if name.startswith(("on_train_", "on_validation_")))
    return any(
        "requires_grad" in _written_attributes(code) or any(map(_UNFREEZING.search, code.co_names))
        for hook in hooks
        for code in _code_objects(hook)
    )


def may_update_moving_average(module: Any) -> bool:
    """Return whether a hook around the optimizer's step seems to update a moving average of the weights."""
    hooks = (getattr(module, name) for name in ("on_before_zero_grad", "optimizer_step", "on_train_batch_end"))
    return any(any(map(_AVERAGING.search, code.co_names)) for hook in hooks for code in _code_objects(hook))


def assigned_attributes(hook: Any) -> set[str]:
    """Return the attributes of its own object to which a method assigns."""
    return {
        second.argval
        for code in _code_objects(hook)
        for first, second in pairwise(dis.get_instructions(code))
        if second.opname == "STORE_ATTR" and (first.argval,) == code.co_varnames[:1]
    }


def references_name(function: Any, name: str) -> bool:
    """Return whether a function refers to an attribute or global variable."""
    return any(name in code.co_names for code in _code_objects(function))


def reads_collection(function: Any, name: str) -> bool:
    """Return whether a function tests an attribute, iterates over it, or passes it to a function such as ``len``."""
    return any(name in _read_collections(code) for code in _code_objects(function))


def _code_objects(function: Any) -> Iterator[CodeType]:
    while inspect.isfunction(function) or inspect.ismethod(function):
        yield function.__code__
        function = getattr(function, "__wrapped__", None)


@cache
def _read_collections(code: CodeType) -> set[str]:
    pairs = pairwise(dis.get_instructions(code))
    return {
        first.argval for first, second in pairs if first.opname == "LOAD_ATTR" and _READ_OPCODES.search(second.opname)
    }


def _written_attributes(code: CodeType) -> set[str]:
    return {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR"}
