"""Tells whose code a module or a file is. The boot package links to this file, so it imports nothing of Muster's.

``frameworks.json`` has a row for each framework's package. docs/internals/extending.md describes its fields.
"""

import json
import os
import re
import sys
from functools import lru_cache

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType
    from typing import Any

USER = "user"
FRAMEWORK = "framework"
LIBRARY = "library"
PYTHON = "python"
MUSTER = "muster"

_HERE = os.path.dirname(os.path.abspath(__file__))
_STANDARD_LIBRARY = os.path.join(os.path.dirname(os.__file__), "")

with open(os.path.join(_HERE, "frameworks.json"), "rb") as _file:
    FRAMEWORKS: "dict[str, dict[str, Any]]" = json.load(_file)


def of_file(path: str) -> str:
    """Returns the origin of a file by its place. The files of an editable installation are the user's."""
    package_file = getattr(sys.modules.get("muster"), "__file__", None) or __file__
    if path.startswith((f"{_HERE}/", package_file[: package_file.rfind("/") + 1])):
        return MUSTER
    if "/site-packages/" in path or "/dist-packages/" in path:
        return LIBRARY
    return PYTHON if path.startswith((_STANDARD_LIBRARY, "<frozen")) else USER


def of_module(module: str) -> str:
    """Returns the origin of an imported module. Generated code, which has no file, is the user's."""
    package = str(module).partition(".")[0]
    if package in ("muster", "_muster_startup"):
        return MUSTER
    if package == "__main__":
        return USER
    if package in sys.builtin_module_names:
        return PYTHON
    # An extension's submodule has no file, and neither has a namespace package.
    paths = (getattr(sys.modules.get(name), "__file__", None) for name in (package, module))
    return _of_package(package, next(filter(None, paths), ""))


def of_frame(frame: "FrameType") -> str:
    """Returns the origin of the code that a frame runs."""
    return of_module(module_of(frame))


def module_of(frame: "FrameType") -> str:
    """Returns the name of a frame's module. ``python -m`` may run a framework's launcher."""
    name = frame.f_globals.get("__name__")
    return str(getattr(frame.f_globals.get("__spec__"), "name", name) if name == "__main__" else name)


def is_installed(module: str) -> bool:
    """Returns whether a module belongs to Python, Muster, a framework or a library, rather than to the user."""
    return of_module(module) != USER


def is_model_module(module: str) -> bool:
    """Returns whether a module has Transformers' models or their losses, as opposed to its trainer."""
    return module.startswith(("transformers.loss.", "transformers.models."))


@lru_cache(maxsize=4096)
def _of_package(package: str, file: str) -> str:
    if package in FRAMEWORKS and file.endswith("/__init__.py"):
        names = {package, *FRAMEWORKS[package].get("distributions", ())}
        if not names.isdisjoint(_distributions_in(os.path.dirname(os.path.dirname(file)))):
            return FRAMEWORK
    return of_file(file)


@lru_cache(maxsize=64)
def _distributions_in(folder: str) -> "set[str]":
    """Returns the distributions that are installed in a folder, or whose source it has."""
    entries = os.listdir(folder) if os.path.isdir(folder) else []
    names = [re.split("[-.]", entry)[0] for entry in entries if entry.endswith((".dist-info", ".egg-info"))]
    root = os.path.dirname(folder) if folder.endswith("/src") else folder
    for path in (os.path.join(root, "pyproject.toml"), os.path.join(root, "setup.py")):
        if os.path.isfile(path):
            with open(path, errors="replace") as file:
                names += re.findall(r"""^\s*name\s*=\s*["']([\w-]+)["']""", file.read(), re.MULTILINE)[:1]
    return {name.lower().replace("-", "_") for name in names}
