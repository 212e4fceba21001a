"""Finds the variables of the script, including the attributes of its own objects and of its configuration."""

import sys
from collections.abc import Collection, Iterable
from typing import Any

from muster._scan.exclusions import local_keys
from muster._scan.graph import Kind, Named, children, kind_of, walk
from muster._scan.script import LOOP_WRAPPERS, is_script_object, script_frames, set_variable, variables_of

# These limits leave out datasets and vocabularies.
_MAX_DEPTH = 3
_MAX_KEYS = 512
_MAX_ITEMS = 8


def script_variables(saved: Collection[int]) -> dict[str, Any]:
    """Return the values that the script's active frames refer to, except the objects whose ``id`` is in ``saved``."""

    def expand(name: str, value: object) -> Iterable[Named]:
        return () if id(value) in saved else _settings_in(name, value)

    variables = variables_of(script_frames(LOOP_WRAPPERS))
    return {name: value for name, value in walk(variables.items(), expand, _MAX_DEPTH) if id(value) not in saved}


def assign(name: str, value: int) -> None:
    """Set one of the :func:`script_variables`, such as ``step`` or ``self.progress['step']``."""
    frames = script_frames(LOOP_WRAPPERS)
    if not name.isidentifier():
        exec(f"{name} = {value}", variables_of(frames))
        return
    frame = next(frame for frame in frames if name in frame.f_locals or name in frame.f_globals)
    if name in frame.f_locals:
        set_variable(frame, name, value)
    else:
        frame.f_globals[name] = value


def script_literals() -> set[int]:
    """Return the integers in the code of the script's active frames."""
    return {value for frame in script_frames(LOOP_WRAPPERS) for value in frame.f_code.co_consts if type(value) is int}


def _settings_in(name: str, value: Any) -> Iterable[Named]:
    cls = type(value)
    if cls.__module__ == "omegaconf.dictconfig":
        return _settings_in(name, sys.modules["omegaconf"].OmegaConf.to_container(value))
    if kind_of(value) is Kind.CONTAINER:
        limit = _MAX_KEYS if isinstance(value, dict) else _MAX_ITEMS
        return children(name, value) if len(value) <= limit else ()
    if not is_script_object(value):
        return ()
    local = {f"{name}.{key}" for key in local_keys(value)}
    return [(path, item) for path, item in children(name, value) if path not in local]
