"""Finds the variables of the script, including the attributes of its own objects and of its configuration."""

import ctypes
import sys
from argparse import Namespace
from collections.abc import Collection, Iterable
from dataclasses import is_dataclass
from types import SimpleNamespace
from typing import Any

from torch.utils.data import Dataset

from muster._host.libraries import is_installed
from muster._scan.exclusions import local_keys
from muster._scan.graph import Kind, Named, children, kind_of, walk
from muster._scan.script import script_frames, variables_of

# These limits leave out datasets and vocabularies.
_MAX_DEPTH = 3
_MAX_KEYS = 512
_MAX_ITEMS = 8

# The packages whose frames can be between the script's loop and this module.
_WRAPPERS = ("muster", "accelerate", "tqdm", "rich")


def script_variables(saved: Collection[int]) -> dict[str, Any]:
    """Return the values that the script's active frames refer to, except the objects whose ``id`` is in ``saved``."""

    def expand(name: str, value: object) -> Iterable[Named]:
        return () if id(value) in saved else _settings_in(name, value)

    variables = variables_of(script_frames(_WRAPPERS))
    return {name: value for name, value in walk(variables.items(), expand, _MAX_DEPTH) if id(value) not in saved}


def assign(name: str, value: int) -> None:
    """Set one of the :func:`script_variables`, such as ``step`` or ``self.progress['step']``."""
    frames = script_frames(_WRAPPERS)
    if not name.isidentifier():
        exec(f"{name} = {value}", variables_of(frames))
        return
    frame = next(frame for frame in frames if name in frame.f_locals or name in frame.f_globals)
    scope = frame.f_locals if name in frame.f_locals else frame.f_globals
    scope[name] = value
    if sys.version_info < (3, 13):
        # Before PEP 667, a function's `f_locals` is a copy.
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


def script_literals() -> set[int]:
    """Return the integers in the code of the script's active frames."""
    return {value for frame in script_frames(_WRAPPERS) for value in frame.f_code.co_consts if type(value) is int}


def _settings_in(name: str, value: Any) -> Iterable[Named]:
    cls = type(value)
    if cls.__module__ == "omegaconf.dictconfig":
        return _settings_in(name, sys.modules["omegaconf"].OmegaConf.to_container(value))
    if kind_of(value) is Kind.CONTAINER:
        limit = _MAX_KEYS if isinstance(value, dict) else _MAX_ITEMS
        return children(name, value) if len(value) <= limit else ()
    is_own = cls in (Namespace, SimpleNamespace) or is_dataclass(cls) or not is_installed(cls.__module__)
    # The run itself scans its dataset.
    if not is_own or issubclass(cls, Dataset):
        return ()
    local = {f"{name}.{key}" for key in local_keys(value)}
    return [(path, item) for path, item in children(name, value) if path not in local]
