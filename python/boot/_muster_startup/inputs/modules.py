"""Finds the files of the modules that a program has imported, and records the libraries among them."""

import os
import sys

from .journal import Journal

_LIBRARY_FOLDERS = ("site-packages", "dist-packages")


def module_files() -> "dict[str, str]":
    """Returns the file of each imported module, apart from Muster's."""
    files = {}
    for name, module in list(sys.modules.items()):
        try:
            # Ordinary attribute access would load a lazy module.
            file = object.__getattribute__(module, "__dict__").get("__file__")
        except AttributeError:
            continue
        if isinstance(file, str) and file.startswith("/") and not name.startswith(("muster.", "_muster_startup")):
            files[name] = file
    files.pop("muster", None)
    return files


def record_libraries(journal: Journal, files: "dict[str, str]", phase: str) -> None:
    """Records the top-level modules of installed libraries, with the versions that their folders have."""
    by_folder: dict[str, list[str]] = {}
    for name, file in files.items():
        if "." in name or name == "sitecustomize" or name in journal.library_modules:
            continue
        folder = os.path.dirname(file)
        if not folder.endswith(_LIBRARY_FOLDERS):
            folder = os.path.dirname(folder)
        if folder.endswith(_LIBRARY_FOLDERS):
            by_folder.setdefault(folder, []).append(name)
    for folder, modules in by_folder.items():
        distributions = [name for name in os.listdir(folder) if name.endswith(".dist-info")]
        entry = {"kind": "libraries", "folder": folder, "phase": phase}
        journal.add({**entry, "modules": modules, "distributions": distributions})
