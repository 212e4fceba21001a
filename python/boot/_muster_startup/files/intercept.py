"""The only code that observes or replaces file functions, process starts and native writers.

An audit hook reports the operations that reach real files. Functions are replaced only in a process that has a view.
"""

from __future__ import annotations

import os
import sys
from _weakref import ref
from functools import partial

from .. import origin
from ..imports import when_imported
from ..patches import patch
from ..unobserved import call_unobserved, is_unobserved
from .policies import Operation

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ..inputs.recorder import Recorder
    from .view import View

_PATH_TYPES = (str, bytes, os.PathLike)
# The modules that list the folders of `sys.path`, and do not look for data.
_IMPORT_MACHINERY = ("importlib", "_frozen_importlib", "pkg_resources", "pkgutil", "zipimport")

# The view that the replaced functions use, and a function that says whether it applies to the current call.
view: View | None = None
applies: Callable[[], bool] | None = None
# Returns the saved version of a file that is read, if it has one.
find_saved_version: Callable[[str], str | None] | None = None
# Each is called whenever a command that the program has started is found to have ended.
command_listeners: list[Callable[[], None]] = []
_patched: set[str] = set()


class ProtectionError(OSError):
    """A write that must not happen, because the earlier contents could not be kept."""


def observe(recorder: Recorder) -> None:
    """Reports each operation before it happens. An audit hook cannot be removed."""
    handled = recorder.reads.handled
    full_extensions = recorder.reads.full_extensions

    def change(operation: Operation, path: Any, folder: int = -1, **options: bool) -> Any:
        return call_unobserved(recorder.on_change, operation, _absolute(path, folder), **options)

    def on_open(path: Any, mode: str | None, flags: int) -> None:
        if isinstance(path, int):
            return
        if flags & (os.O_ACCMODE | os.O_CREAT | os.O_TRUNC):
            change(
                _operation_of_flags(flags), path, follows=not flags & os.O_EXCL, is_exclusive=bool(flags & os.O_EXCL)
            )
            return
        path = os.fsdecode(path)
        # A step may open thousands of files, and an import as many.
        if path in handled or "/site-packages/" in path or path[path.rfind(".") :] in full_extensions:
            return
        # `os.open` has no mode, and does not tell the folder to which its path is relative.
        if mode is not None or os.path.isfile(path):
            call_unobserved(recorder.on_read, path)

    def on_rename(source: Any, target: Any, source_folder: int, target_folder: int) -> None:
        change(Operation.MOVE, source, source_folder)
        change(Operation.REPLACE, target, target_folder)

    def on_list(path: Any) -> None:
        frame = sys._getframe(2)
        while frame.f_back and origin.module_of(frame).startswith("_muster_startup"):
            frame = frame.f_back
        if not isinstance(path, int) and not origin.module_of(frame).startswith(_IMPORT_MACHINERY):
            call_unobserved(recorder.on_list, os.fsdecode(path or "."))

    handlers: dict[str, Callable[..., object]] = {
        "open": on_open,
        "os.chdir": lambda _: recorder.reads.forget_relative_paths(),
        "os.listdir": on_list,
        "os.mkdir": lambda path, _, folder: change(Operation.CREATE_FOLDER, path, folder),
        "os.putenv": lambda name, value: recorder.places.on_variable_set(os.fsdecode(name), os.fsdecode(value)),
        "os.remove": partial(change, Operation.REMOVE),
        "os.rename": on_rename,
        "os.scandir": on_list,
        "os.system": lambda command: call_unobserved(recorder.on_command, os.fsdecode(command)),
        "os.truncate": lambda path, _: change(Operation.REPLACE, path, follows=True),
        "sqlite3.connect": lambda name: _is_database_file(name) and change(Operation.UPDATE, name),
        "subprocess.Popen": lambda _, words, *__: call_unobserved(recorder.on_command, str(words)),
    }

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event in handlers and not is_unobserved():
            try:
                handlers[event](*arguments)
            except ProtectionError:
                raise
            except (OSError, TypeError, ValueError):
                # The program's own operation fails in the same way, with the error that it expects.
                pass

    sys.addaudithook(hook)
    _patch_native_writers()


def replace_functions() -> None:
    """Makes Python's file functions, and common native ones, use ``view`` and ``find_saved_version``."""
    if "os" in _patched:
        return
    _patched.add("os")
    _patch_native_writers()
    reads = partial(_redirected, Operation.READ)
    substitutes = {
        **dict.fromkeys(("stat", "access", "chdir", "listxattr", "getxattr", "statvfs"), reads()),
        **dict.fromkeys(("lstat", "readlink"), reads(follows=False)),
        **dict.fromkeys(("chmod", "chown", "utime", "setxattr", "removexattr"), _redirected(Operation.UPDATE)),
        **dict.fromkeys(("mkfifo", "mknod"), _redirected(Operation.APPEND, is_exclusive=True)),
        **dict.fromkeys(("remove", "unlink"), _in_view(partial(_remove, False))),
        **dict.fromkeys(("rename", "replace"), _in_view(_move)),
        **dict.fromkeys(("truncate", "ftruncate"), _in_view(_truncate)),
        "rmdir": _in_view(partial(_remove, True)),
        "mkdir": _in_view(_create_folder),
        "symlink": _redirected(Operation.APPEND, position=1, keyword="dst", is_exclusive=True),
        "link": _in_view(_link),
        "open": _open_descriptor,
        "scandir": _in_view(_scan),
        "listdir": _in_view(_list),
        "getcwd": _in_view(lambda view, original: view.original_path(original())),
        "system": _ending_command,
    }
    originals = dict(vars(os))
    patch("os", substitutes)
    patch("io", {"open": _open})
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
        functions.update(getattr(os, name) for name in substitutes if originals[name] in functions)
    originals = {name: originals[name] for name in substitutes}
    for module in ("glob", "pathlib", "tempfile"):
        when_imported(module, partial(_replace_in_classes, originals))
    patch("subprocess", {"Popen.wait": _ending_command, "Popen.poll": _ending_command})
    patch("sqlite3", {"connect": _connect})
    patch("torch.serialization", {"load": reads(keyword="f")})
    patch("tokenizers", {"Tokenizer.save": _redirected(Operation.REPLACE, 1), "Tokenizer.from_file": reads()})
    patch("pyarrow", {"memory_map": lambda original, path, mode="r": _open(original, path, mode)})


def _patch_native_writers() -> None:
    def announcing(flags: int, position: int, keyword: str) -> Any:
        def announce(original: Any, /, *args: Any, **kwargs: Any) -> Any:
            if len(args) > position and isinstance(args[position], (str, os.PathLike)):
                sys.audit("open", os.fspath(args[position]), "", flags)
            return original(*args, **kwargs)

        redirect = _redirected(_operation_of_flags(flags), position, keyword)
        return lambda original, *args, **kwargs: redirect(partial(announce, original), *args, **kwargs)

    if "native" not in _patched:
        _patched.add("native")
        patch("torch.serialization", {"_open_zipfile_writer": announcing(os.O_TRUNC, 0, "name_or_buffer")})
        substitutes = {"serialize_file": announcing(os.O_TRUNC, 1, "filename")}
        patch("safetensors", {**substitutes, "safe_open": announcing(os.O_RDONLY, 0, "filename")})


def _replace_in_classes(originals: dict[str, Any], module: Any) -> None:
    """Updates the references that classes of the standard library keep, as attributes or as default arguments."""
    replaced = {id(original): getattr(os, name) for name, original in originals.items()}
    replaced[id(vars(open)["__wrapped__"])] = open
    for owner in [value for value in vars(module).values() if isinstance(value, type)]:
        for name, value in list(vars(owner).items()):
            function = value.__func__ if isinstance(value, staticmethod) else value
            if id(function) in replaced:
                setattr(owner, name, replaced[id(function)])
            elif defaults := getattr(function, "__defaults__", None):
                function.__defaults__ = tuple(replaced.get(id(each), each) for each in defaults)


def _absolute(path: Any, folder: int = -1) -> str:
    if isinstance(path, int):
        return os.readlink(f"/proc/self/fd/{path}")
    return os.path.abspath(os.path.join("" if folder < 0 else _absolute(folder), os.fsdecode(path)))


def _operation_of_flags(flags: int) -> Operation:
    if flags & os.O_TRUNC:
        return Operation.REPLACE
    if flags & (os.O_APPEND | os.O_EXCL):
        return Operation.APPEND
    return Operation.UPDATE if flags & (os.O_ACCMODE | os.O_CREAT) else Operation.READ


def _current_view() -> View | None:
    return None if view is None or is_unobserved() or (applies and not call_unobserved(applies)) else view


def _real_path(operation: Operation, path: Any, dir_fd: Any = None, *, follows: bool, is_exclusive: bool) -> Any:
    """Returns the path that an operation uses in place of the program's."""
    if not isinstance(path, _PATH_TYPES) or is_unobserved() or not (name := os.fsdecode(path)):
        return path
    is_read = operation is Operation.READ
    if view and not (is_read and view.is_unchanged()) and _current_view():
        resolved = view.resolve(name, dir_fd, follows and not is_exclusive)
        real = view.for_creating(resolved) if is_exclusive else view.path_for(operation, resolved)
        # The program's own path may lead through a link or a folder that exists only in the view.
        if real != resolved or (not view.is_unchanged() and resolved != os.path.abspath(name)):
            return real
    return (is_read and find_saved_version and dir_fd is None and call_unobserved(find_saved_version, name)) or path


def _redirected(
    operation: Operation, position: int = 0, keyword: str = "path", follows: bool = True, is_exclusive: bool = False
) -> Any:
    """Returns a substitute that maps one path argument."""

    def call(original: Any, /, *args: Any, **kwargs: Any) -> Any:
        if len(args) == position and keyword in kwargs:
            args = (*args, kwargs.pop(keyword))
        if len(args) <= position or (view is None and find_saved_version is None):
            return original(*args, **kwargs)
        is_followed = follows and kwargs.get("follow_symlinks", True)
        path = _real_path(
            operation, args[position], kwargs.get("dir_fd"), follows=is_followed, is_exclusive=is_exclusive
        )
        return original(*args[:position], path, *args[position + 1 :], **kwargs)

    return call


def _in_view(function: Callable[..., Any]) -> Any:
    """Returns a substitute that passes the view to ``function``, or calls the original if there is none."""

    def call(original: Any, /, *args: Any, **kwargs: Any) -> Any:
        current = _current_view()
        return function(current, original, *args, **kwargs) if current else original(*args, **kwargs)

    return call


def _open(original: Any, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    # An opener interprets the path itself, and calls `os.open`.
    if kwargs.get("opener") or not isinstance(mode, str) or (view is None and find_saved_version is None):
        return original(file, mode, *args, **kwargs)
    flags = {"w": os.O_TRUNC, "x": os.O_EXCL, "a": os.O_APPEND, "+": os.O_RDWR}
    operation = _operation_of_flags(sum(flags.get(letter, 0) for letter in set(mode)))
    path = _real_path(operation, file, follows=True, is_exclusive="x" in mode)
    opened = original(path, mode, *args, **kwargs)
    if hasattr(opened, "__dict__") and path is not file:
        # Programs reopen a file by this name, and gzip stores it.
        getattr(getattr(opened, "buffer", opened), "raw", opened).name = os.fspath(file)
    elif hasattr(opened, "__dict__") and operation in (Operation.APPEND, Operation.UPDATE) and (view or applies):
        # A strong reference would delay the closing of a file that the program drops.
        opened.truncate = partial(_truncate_file, ref(opened), file, opened.tell() if opened.seekable() else 0)
    return opened


def _truncate_file(reference: Any, path: Any, position: int, /, size: int | None = None) -> Any:
    """Stands for the method ``truncate``, which has no audit event."""
    if (file := reference()) is None:
        return os.truncate(path, position if size is None else size)
    if current := _current_view():
        current.divert_descriptor(file.fileno())
    sys.audit("os.truncate", file.fileno(), 0)
    return type(file).truncate(file, size)


def _open_descriptor(original: Any, /, path: Any, flags: int, mode: int = 0o777, *, dir_fd: Any = None) -> Any:
    is_exclusive = bool(flags & os.O_EXCL and flags & os.O_CREAT)
    operation = _operation_of_flags(flags)
    real = _real_path(operation, path, dir_fd, follows=not flags & os.O_NOFOLLOW, is_exclusive=is_exclusive)
    if real is not path and operation is Operation.REPLACE and os.path.exists(path):
        flags |= os.O_CREAT
    return original(real, flags, mode, dir_fd=dir_fd)


def _is_database_file(name: Any) -> bool:
    return bool(name) and not os.fsdecode(name).startswith((":memory:", "file:"))


def _connect(original: Any, /, database: Any, *args: Any, **kwargs: Any) -> Any:
    if not _is_database_file(database):
        return original(database, *args, **kwargs)
    path = _real_path(Operation.UPDATE, database, follows=True, is_exclusive=False)
    connection = original(path, *args, **kwargs)
    if view and path is not database:
        view.connection_options[id(connection)] = (args, kwargs)
    return connection


def _ending_command(original: Any, /, *args: Any, **kwargs: Any) -> Any:
    status = original(*args, **kwargs)
    if status is not None:
        for listener in command_listeners:
            call_unobserved(listener)
    return status


def _entry(view: View, path: Any, dir_fd: int | None) -> str:
    if not (name := os.fsdecode(path)):
        raise FileNotFoundError(2, os.strerror(2), path)
    return view.resolve(name, dir_fd, follows=False)


def _remove(is_folder: bool, view: View, _: Any, path: Any, *, dir_fd: int | None = None) -> None:
    view.remove(_entry(view, path, dir_fd), is_folder)


def _move(view: View, _: Any, src: Any, dst: Any, *, src_dir_fd: Any = None, dst_dir_fd: Any = None) -> None:
    view.move(_entry(view, src, src_dir_fd), _entry(view, dst, dst_dir_fd))


def _create_folder(view: View, _: Any, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
    view.create_folder(_entry(view, path, dir_fd), mode)


def _link(view: View, original: Any, src: Any, dst: Any, **options: Any) -> None:
    source = view.path_for(Operation.UPDATE, _entry(view, src, options.pop("src_dir_fd", None)))
    original(source, view.for_creating(_entry(view, dst, options.pop("dst_dir_fd", None))), **options)


def _truncate(view: View, original: Any, path: Any, length: int) -> None:
    if isinstance(path, int):
        view.divert_descriptor(path)
    else:
        path = view.path_for(Operation.REPLACE, view.resolve(os.fsdecode(path)), keeps_contents=True)
    original(path, length)


def _changed_folder(view: View, path: Any) -> str | None:
    """Returns the folder that is to be listed, or None if the original function lists it correctly."""
    if view.is_unchanged() or path == "":
        return None
    if isinstance(path, int):
        folder = view.resolve(".", dir_fd=path)
        return folder if view.has_changed_entries(folder) else None
    folder = view.resolve(os.fsdecode(path or "."))
    return folder if view.has_changed_entries(folder) or folder != os.path.abspath(path or ".") else None


def _list(view: View, original: Any, path: Any = None) -> Any:
    if (folder := _changed_folder(view, path)) is None:
        return original(path)
    return [os.fsencode(name) if isinstance(path, bytes) else name for name in view.names(folder)]


def _scan(view: View, original: Any, path: Any = None) -> Any:
    if (folder := _changed_folder(view, path)) is None:
        return original(path)
    return view.scan(folder, prefix="" if isinstance(path, int) else os.fspath(path or "."))
