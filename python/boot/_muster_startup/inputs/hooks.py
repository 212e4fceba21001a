"""Passes a program's file operations to its recorder.

An audit hook sees those of Python itself, and replaces no function. PyTorch and Safetensors open files natively.
"""

import os
import sys

from ..imports import when_imported
from ..unobserved import call_unobserved, is_unobserved
from .journal import extension_of
from .places import resolve

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .recorder import Recorder

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR
_CREATE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND

# The modules that list the folders of `sys.path`, and do not look for data.
_IMPORT_MACHINERY = ("importlib", "_frozen_importlib", "pkg_resources", "pkgutil", "zipimport")


class ProtectionError(OSError):
    """A write that must not happen, because the earlier contents could not be kept."""


def install(recorder: "Recorder") -> None:
    """Starts observing. An audit hook cannot be removed."""
    reads = recorder.reads
    handled = reads.handled
    full_extensions = reads.full_extensions

    def on_open(path: "Any", mode: "str | None", flags: int) -> None:
        if isinstance(path, int):
            return
        if not isinstance(path, str):
            path = os.fsdecode(path)
        if not flags & _WRITE_FLAGS:
            # A step may open thousands of files, and an import as many.
            if path in handled or "/site-packages/" in path or extension_of(path) in full_extensions:
                return
            # `os.open` has no mode, and does not tell the folder to which its path is relative.
            if mode is not None or os.path.isfile(path):
                call_unobserved(recorder.on_read, path)
        elif flags & _CREATE_FLAGS:
            call_unobserved(recorder.on_write, path, keeps_contents=bool(flags & os.O_APPEND))
        else:
            call_unobserved(recorder.on_update, path)

    def on_rename(source: "Any", destination: "Any", source_folder: int, destination_folder: int) -> None:
        call_unobserved(recorder.on_write, resolve(destination, destination_folder), keeps_contents=False)
        call_unobserved(recorder.on_write, resolve(source, source_folder), keeps_contents=True)

    def on_remove(path: "Any", folder: int) -> None:
        call_unobserved(recorder.on_write, resolve(path, folder), keeps_contents=False)

    def on_list(path: "Any") -> None:
        caller = str(sys._getframe(2).f_globals.get("__name__"))
        if not isinstance(path, int) and not caller.startswith(_IMPORT_MACHINERY):
            call_unobserved(recorder.on_list, os.fsdecode(path or "."))

    def on_change_folder(_: object) -> None:
        handled.clear()
        recorder.places.forget_folders()

    def on_set_variable(name: bytes, value: bytes) -> None:
        recorder.places.on_variable_set(os.fsdecode(name), os.fsdecode(value))

    handlers: dict[str, Callable[..., None]] = {
        "open": on_open,
        "os.chdir": on_change_folder,
        "os.listdir": on_list,
        "os.putenv": on_set_variable,
        "os.remove": on_remove,
        "os.rename": on_rename,
        "os.scandir": on_list,
    }

    def hook(event: str, arguments: "tuple[Any, ...]") -> None:
        if event in handlers and not is_unobserved():
            try:
                handlers[event](*arguments)
            except ProtectionError:
                raise
            except (OSError, TypeError, ValueError):
                # The program's own operation fails in the same way, with the error that it expects.
                pass

    sys.addaudithook(hook)
    when_imported("torch.serialization", lambda module: _observe_native(module, recorder))
    for name in ("safetensors", "safetensors.torch"):
        when_imported(name, lambda module: _observe_native(module, recorder))


def _observe_native(module: "Any", recorder: "Recorder") -> None:
    from ..patches import wrap

    def announce(path: "Any", mode: str, flags: int) -> None:
        if isinstance(path, (str, os.PathLike)):
            sys.audit("open", os.fspath(path), mode, flags)

    def destination(path: "Any") -> "Any":
        path = recorder.destination(path)
        announce(path, "w", os.O_WRONLY | os.O_TRUNC)
        return path

    def open_archive(original: "Any", name_or_buffer: "Any") -> "Any":
        return original(destination(name_or_buffer))

    def serialize_file(original: "Any", tensor_dict: "Any", filename: "Any", *args: "Any", **kwargs: "Any") -> "Any":
        return original(tensor_dict, destination(filename), *args, **kwargs)

    def safe_open(original: "Any", filename: "Any", *args: "Any", **kwargs: "Any") -> "Any":
        announce(filename, "r", os.O_RDONLY)
        return original(filename, *args, **kwargs)

    substitutes: dict[str, Callable[..., Any]] = {
        "_open_zipfile_writer": open_archive,
        "serialize_file": serialize_file,
        "safe_open": safe_open,
    }
    for name, substitute in substitutes.items():
        original = vars(module).get(name)
        # A submodule may have imported a function that is already observed.
        if original is not None and not getattr(original, "is_observed_by_muster", False):
            wrapper = wrap(original, substitute)
            wrapper.is_observed_by_muster = True
            setattr(module, name, wrapper)
