"""Makes Python load the submitted version of a job's code, even if its folder has been edited since.

Python imports this module at startup, because the rank puts its directory first in PYTHONPATH. Modules keep their paths
in the program's folder, so ``__file__`` still leads to the user's data. If the folder was too large to be sent, there
are only hashes, and an edited file is an error.
"""

from __future__ import annotations

import io
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader

# Importing `typing` would slow down the start of every Python process.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import CodeType
    from typing import IO, Any

_HERE = os.path.dirname(os.path.abspath(__file__))
_FILES = os.path.join(os.path.dirname(_HERE), "files")
_FOLDER = os.environ.get("MUSTER_PROGRAM_FOLDER", _FILES)
_PREFIXES = [os.path.join(resolve(_FOLDER), "") for resolve in (os.path.abspath, os.path.realpath)]
_HASHES: dict[str, str] | None = None
if not os.path.isdir(_FILES):
    import hashlib
    import json

    with open(os.path.join(os.path.dirname(_HERE), "index.json"), "rb") as _file:
        _HASHES = json.load(_file)["files"]

_get_code = SourceFileLoader.get_code
_open_code = io.open_code


def _read(path: str) -> bytes | None:
    try:
        return _read_existing(path)
    except OSError:
        return None


def _read_existing(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def _name_in_folder(path: str) -> str | None:
    """Returns a path relative to the program's folder, or None if it lies outside."""
    try:
        path = os.path.join(os.path.abspath(path), "")
    except (OSError, TypeError):
        return None
    return next((path[len(prefix) : -1] for prefix in _PREFIXES if path.startswith(prefix)), None)


def _replacement(path: str) -> str | None:
    """Returns the submitted copy of a file that has been edited or deleted, and None for any other file."""
    name = _name_in_folder(path)
    if not name:
        return None
    if _HASHES is None:
        copy = os.path.join(_FILES, name)
        submitted = _read(copy)
        return None if submitted is None or submitted == _read(path) else copy
    if name in _HASHES and hashlib.sha256(_read(path) or b"").hexdigest() != _HASHES[name]:
        # A program could catch an ImportError, and continue without the module.
        raise RuntimeError(f"{path} changed after the job was submitted; undo the change, or submit the job again")
    return None


def _get_submitted_code(loader: SourceFileLoader, name: str) -> CodeType | None:
    path = loader.get_filename(name)
    copy = _replacement(path)
    if copy is None:
        code = _get_code(loader, name)
        # The file may have been saved meanwhile.
        copy = _replacement(path)
        if copy is None:
            return code
    # The bytecode cache belongs to the edited file. Tracebacks and `inspect` show the lines of the copy.
    return loader.source_to_code(_read_existing(copy), copy)


class _DeletedModuleFinder:
    """Finds the submitted modules that are no longer in the folder."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        entries = list(sys.path if path is None else path)
        last = name.rpartition(".")[2]
        for position, entry in enumerate(entries):
            if _name_in_folder(entry) is None:
                continue
            for file in (os.path.join(entry, last, "__init__.py"), os.path.join(entry, last + ".py")):
                if os.path.exists(file):
                    return None
                if _replacement(file):
                    from importlib.util import spec_from_file_location

                    earlier = PathFinder.find_spec(name, entries[:position])
                    return None if earlier and earlier.origin else spec_from_file_location(name, os.path.abspath(file))
        return None


def _redirect_configs(names: set[str]) -> None:
    """Makes ``open`` read the submitted version of these files, until the program itself writes them."""
    import builtins

    original = builtins.open

    def open_submitted(file: Any, mode: str = "r", *arguments: Any, **options: Any) -> IO[Any]:
        name = _name_in_folder(os.fsdecode(file)) if isinstance(file, (str, bytes, os.PathLike)) else None
        if name in names:
            if set(mode) <= set("rbt"):
                file = os.path.join(_FILES, name)
            else:
                names.remove(name)
        return original(file, mode, *arguments, **options)

    builtins.open = io.open = open_submitted  # type: ignore[assignment]


def _restart_if_script_is_edited() -> None:
    """The interpreter reads its script without any hook, so an edited one is started through `_run_script`."""
    try:
        if sys.argv[0] in ("", "-", "-c", "-m") or _replacement(sys.argv[0]) is None:
            return
    except RuntimeError as error:
        # Python would report an exception in this module, and then run the script.
        print(f"RuntimeError: {error}", file=sys.stderr, flush=True)
        os._exit(1)
    words = _read_existing("/proc/self/cmdline").split(b"\0")[:-1]
    options = map(os.fsdecode, words[1 : -len(sys.argv)])
    os.execv(sys.executable, [sys.executable, *options, __file__, *sys.argv])


def _run_script() -> None:
    del sys.argv[0]
    if sys.path[0] == os.path.realpath(_HERE):
        sys.path[0] = os.path.dirname(os.path.realpath(sys.argv[0]))
    main = sys.modules["__main__"] = type(sys)("__main__")
    main.__file__ = os.path.abspath(sys.argv[0])
    # `inspect`, and so `triton.jit` and `torch.jit.script`, read the file under whose name the code is compiled.
    source = _replacement(main.__file__) or main.__file__
    exec(compile(_read_existing(source), source, "exec"), main.__dict__)


def _import_shadowed_module() -> None:
    """Imports the sitecustomize module that this one hides, if there is one."""
    sys.path[:] = [entry for entry in sys.path if entry != _HERE]
    own = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


if __name__ == "__main__":
    _run_script()
else:
    _restart_if_script_is_edited()
    SourceFileLoader.get_code = _get_submitted_code  # type: ignore[method-assign, assignment]
    # `runpy` opens scripts with this function, for example in the processes that `multiprocessing` spawns.
    io.open_code = lambda path: _open_code(_replacement(path) or path)
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _DeletedModuleFinder)
    _import_shadowed_module()
    if "MUSTER_PROGRAM_CONFIGS" in os.environ:
        _redirect_configs(set(os.environ["MUSTER_PROGRAM_CONFIGS"].splitlines()))
