"""Finds the files of the modules that a program has imported, and records the libraries among them."""

import os
import sys

from .. import origin
from .journal import Journal


def module_files() -> "dict[str, str]":
    """Returns the file of each imported module, apart from Muster's."""
    files = {}
    for name, module in list(sys.modules.items()):
        try:
            # Ordinary attribute access would load a lazy module.
            file = object.__getattribute__(module, "__dict__").get("__file__")
        except AttributeError:
            continue
        if isinstance(file, str) and file.startswith("/") and origin.of_file(file) != origin.MUSTER:
            files[name] = file
    return files


def record_libraries(journal: Journal, files: "dict[str, str]", phase: str) -> None:
    """Records the top-level modules of installed libraries, with the versions that their folders have."""
    by_folder: dict[str, list[str]] = {}
    for name, file in files.items():
        if "." in name or name == "sitecustomize" or name in journal.library_modules:
            continue
        if origin.of_file(file) == origin.LIBRARY:
            folder = os.path.dirname(file.removesuffix("/__init__.py"))
            by_folder.setdefault(folder, []).append(name)
    for folder, modules in by_folder.items():
        distributions = [name for name in os.listdir(folder) if name.endswith(".dist-info")]
        entry = {"kind": "libraries", "folder": folder, "phase": phase}
        journal.add({**entry, "modules": modules, "distributions": distributions})
