"""Finds the variables of the script, including the attributes of its own objects and of its configuration."""

import sys
import traceback
from argparse import Namespace
from collections.abc import Collection, Mapping
from dataclasses import is_dataclass
from types import SimpleNamespace
from typing import Any

from accelerate.tracking import GeneralTracker
from torch.utils.data import Dataset

from muster._host.libraries import is_installed

# These limits leave out datasets and vocabularies.
_MAX_DEPTH = 3
_MAX_KEYS = 512
_MAX_ITEMS = 8

# The prefix of the names that stand for the integers in the script's code.
LITERAL = "the number "


def script_variables(saved: Collection[int]) -> dict[str, Any]:
    """Return the values that the script's active frames refer to, except the objects whose ``id`` is in ``saved``."""
    level: dict[str, Any] = {}
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        # The innermost caller counts even if the script is part of an installed package.
        is_caller = not level and module.partition(".")[0] not in ("muster", "accelerate", "tqdm", "rich")
        if is_caller or not is_installed(module):
            literals = {f"{LITERAL}{value}": value for value in frame.f_code.co_consts if type(value) is int}
            level = {**literals, **frame.f_globals, **frame.f_locals, **level}
        if module == "__main__" and frame.f_code.co_name == "<module>":
            # Any outer frames belong to a tool that runs the script.
            break
    found: dict[str, Any] = {}
    for depth in range(_MAX_DEPTH + 1):
        level = {name: value for name, value in level.items() if id(value) not in saved and not name.startswith("__")}
        found.update(level)
        if depth < _MAX_DEPTH:
            level = {name + path: item for name, value in level.items() for path, item in _members(value).items()}
    return found


def _members(value: Any) -> Mapping[str, Any]:
    kind = type(value)
    if issubclass(kind, dict) and len(value) <= _MAX_KEYS:
        return {f"[{key!r}]": item for key, item in dict.items(value) if type(key) is str}
    if kind in (list, tuple) and len(value) <= _MAX_ITEMS:
        return {f"[{index}]": item for index, item in enumerate(value)}
    if kind.__module__ == "omegaconf.dictconfig":
        return _members(sys.modules["omegaconf"].OmegaConf.to_container(value))
    is_own = kind in (Namespace, SimpleNamespace) or is_dataclass(kind) or not is_installed(kind.__module__)
    # Datasets and trackers count their own calls.
    if is_own and not issubclass(kind, Dataset | GeneralTracker):
        return {f".{key}": item for key, item in getattr(value, "__dict__", {}).items()}
    return {}
