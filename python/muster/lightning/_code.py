"""Inspection of the user's hooks: which arguments they use, and whether they act differently on each rank.

A function is *rank-local* if it refers to a clock, memory usage or the rank. Values that it produces are left out of
the training state, which must be identical on all ranks. If this heuristic misses a function, training fails with an
error rather than giving a wrong result, because the ranks compare their states in every step.
"""

import dis
import inspect
import re
import sys
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any

_RANK_LOCAL_NAME = re.compile(
    r"(^|_)(time|times|timer|clock|elapsed|duration|perf_counter|monotonic|now|utcnow|getpid|psutil)($|_)"
    r"|memory_(allocated|reserved|stats)|is_global_zero|rank_zero_only|(global|local|node|get)_rank"
)

# The instructions that consume a whole collection, in any version of Python.
_READ_OPCODES = re.compile(r"CALL|JUMP|TO_BOOL|UNARY_NOT|GET_ITER")

_UNFREEZING = re.compile(r"requires_grad_|freeze|trainable")

_AVERAGING = re.compile(r"(mul|lerp)_$|(^|_)(ema|momentum|update_parameters)($|_)")

_MUTATING_METHODS = {"append", "extend", "update", "add", "setdefault"}


def is_library(value: Any) -> bool:
    """Return whether a class or function belongs to Lightning, PyTorch or Python itself."""
    package = (getattr(value, "__module__", None) or "").partition(".")[0]
    return package in ("lightning", "torch", "torchmetrics") or package in sys.stdlib_module_names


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


def is_rank_local(function: Any) -> bool:
    """Return whether a function, or a decorator around it, refers to a clock or the rank."""
    return any(map(_is_rank_local_code, _code_objects(function)))


def is_caller_rank_local() -> bool:
    """Return whether any user function on the call stack, up to the running hook, is rank-local."""
    frame: FrameType | None = sys._getframe(1)
    while frame and (module := frame.f_globals.get("__name__", "")) != "lightning.pytorch.trainer.call":
        if module.partition(".")[0] not in ("lightning", "muster", "torch") and _is_rank_local_code(frame.f_code):
            return True
        frame = frame.f_back
    return False


def is_rank_local_attribute(owner: type, name: str) -> bool:
    """Return whether an attribute is named like a timing, or only rank-local methods change it."""
    methods = [
        method
        for base in owner.__mro__
        if not is_library(base)
        for key, method in vars(base).items()
        if key != "__init__" and any(name in _written_attributes(code) for code in _code_objects(method))
    ]
    return bool(_RANK_LOCAL_NAME.search(name) or (methods and all(map(is_rank_local, methods))))


def may_unfreeze(owner: Any) -> bool:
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
def _is_rank_local_code(code: CodeType) -> bool:
    return any(map(_RANK_LOCAL_NAME.search, (*code.co_names, *code.co_freevars)))


@cache
def _read_collections(code: CodeType) -> set[str]:
    pairs = pairwise(dis.get_instructions(code))
    return {
        first.argval for first, second in pairs if first.opname == "LOAD_ATTR" and _READ_OPCODES.search(second.opname)
    }


def _written_attributes(code: CodeType) -> set[str]:
    return {
        first.argval
        for first, second in pairwise(dis.get_instructions(code))
        if first.opname == "STORE_ATTR"
        or (first.opname == "LOAD_ATTR" and isinstance(second.argval, str) and second.argval in _MUTATING_METHODS)
    }
