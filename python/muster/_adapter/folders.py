"""Paths that mean the same in every process of a job, even if each one changes to a working directory of its own."""

import os
import sys
from contextlib import suppress

from muster._host.startup import input_recorder
from muster._plan import launch_plan

_FOLDER_AT_IMPORT = os.getcwd()


def launch_folder() -> str:
    """Return the directory in which the program was started."""
    # Hydra may have changed the directory before it imported the trainer. Outside its run, this is a ValueError.
    if hydra := sys.modules.get("hydra.utils"):
        with suppress(ValueError):
            return hydra.get_original_cwd()
    return _FOLDER_AT_IMPORT


def output_path(path: str) -> str:
    """Return the place to write to. In a sandbox, which protects only local files, a folder replaces a bucket."""
    if "://" in path and (sandbox := launch_plan().sandbox_folder):
        return os.path.join(sandbox, "changes", "urls", path.replace("://", "/"))
    return path


def portable(path: str | os.PathLike[str]) -> str:
    """Return a path for another process. It is relative if possible, since machines may have different folders."""
    text = os.fspath(path)
    if "://" in text:
        return text
    relative = os.path.relpath(text)
    is_inside = os.getcwd() == launch_folder() and not relative.startswith(os.pardir)
    return relative if is_inside else os.path.abspath(text)


def adopt(shared: str, own: str) -> str:
    """Return a result of :func:`portable` in the form of this process's own path."""
    return os.path.abspath(shared) if os.path.isabs(own) else shared


def mirror(shared: str, own: str | os.PathLike[str]) -> None:
    """Let the first rank's script find the files of ``shared`` in ``own``, the folder that it gave its trainer."""
    if "://" not in f"{shared} {own}" and (recorder := input_recorder()):
        recorder.replace_folder(os.fspath(own), shared)
