"""Makes Python load the submitted version of a job's code, even if its folder has been edited since.

Modules keep their paths in the program's folder, so ``__file__`` still leads to the user's data. If the folder was too
large to be sent, there are only hashes, and an edited file is an error.
"""

import builtins
import io
import json
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader

from .plan import SnapshotPlan

# Importing `typing` would slow down the start of every Python process.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import CodeType
    from typing import IO, Any


class Snapshot:
    """The submitted files of a program that runs in its own folder."""

    def __init__(self, plan: SnapshotPlan) -> None:
        self._files = os.path.join(plan.root, "files")
        self._prefixes = [os.path.join(resolve(plan.folder), "") for resolve in (os.path.abspath, os.path.realpath)]
        self._edited_configs = set(plan.edited_configs)
        self._hashes: dict[str, str] | None = None
        if not os.path.isdir(self._files):
            # Importing this later, while a module is being checked, would recurse.
            import hashlib

            self._sha256 = hashlib.sha256
            self._hashes = json.loads(_read(os.path.join(plan.root, "index.json")))["files"]

    def restart_if_script_is_edited(self) -> None:
        """The interpreter reads its script without any hook, so an edited one is started through ``main_module``."""
        try:
            if sys.argv[0] in ("", "-", "-c", "-m") or self._replacement(sys.argv[0]) is None:
                return
        except RuntimeError as error:
            # Python would report an exception in this module, and then run the script.
            print(f"RuntimeError: {error}", file=sys.stderr, flush=True)
            os._exit(1)
        from .main_module import RUN_SCRIPT_CODE

        words = _read("/proc/self/cmdline").split(b"\0")[:-1]
        options = map(os.fsdecode, words[1 : -len(sys.argv)])
        os.execv(sys.executable, [sys.executable, *options, "-c", RUN_SCRIPT_CODE, *sys.argv])

    def redirect_imports(self) -> None:
        """Makes ``import`` and ``runpy`` load the submitted version of each file."""
        get_code = SourceFileLoader.get_code
        open_code = io.open_code

        def get_submitted_code(loader: SourceFileLoader, name: str) -> "CodeType | None":
            path = loader.get_filename(name)
            copy = self._replacement(path)
            if copy is None:
                code = get_code(loader, name)
                # The file may have been saved meanwhile.
                copy = self._replacement(path)
                if copy is None:
                    return code
            # The bytecode cache belongs to the edited file. Tracebacks and `inspect` show the lines of the copy.
            return loader.source_to_code(_read(copy), copy)

        SourceFileLoader.get_code = get_submitted_code  # type: ignore[method-assign, assignment]
        # `runpy` opens scripts with this function, for example in the processes that `multiprocessing` spawns.
        io.open_code = lambda path: open_code(self._replacement(path) or path)
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)

    def redirect_configs(self) -> None:
        """Makes ``open`` read the submitted version of the plan's files, until the program itself writes them."""
        names = self._edited_configs
        if not names:
            return
        original = builtins.open

        def open_submitted(file: "Any", mode: str = "r", *arguments: "Any", **options: "Any") -> "IO[Any]":
            name = self._name_in_folder(os.fsdecode(file)) if isinstance(file, (str, bytes, os.PathLike)) else None
            if name in names:
                if set(mode) <= set("rbt"):
                    file = os.path.join(self._files, name)
                else:
                    names.remove(name)
            return original(file, mode, *arguments, **options)

        builtins.open = io.open = open_submitted  # type: ignore[assignment]

    def find_spec(self, name: str, path: "Sequence[str] | None" = None, target: object = None) -> "ModuleSpec | None":
        """Finds the submitted modules that are no longer in the folder. The import system calls this."""
        entries = list(sys.path if path is None else path)
        last = name.rpartition(".")[2]
        for position, entry in enumerate(entries):
            if self._name_in_folder(entry) is None:
                continue
            for file in (os.path.join(entry, last, "__init__.py"), os.path.join(entry, last + ".py")):
                if os.path.exists(file):
                    return None
                if self._replacement(file):
                    from importlib.util import spec_from_file_location

                    earlier = PathFinder.find_spec(name, entries[:position])
                    return None if earlier and earlier.origin else spec_from_file_location(name, os.path.abspath(file))
        return None

    def _name_in_folder(self, path: str) -> "str | None":
        """Returns a path relative to the program's folder, or None if it lies outside."""
        try:
            path = os.path.join(os.path.abspath(path), "")
        except (OSError, TypeError):
            return None
        return next((path[len(prefix) : -1] for prefix in self._prefixes if path.startswith(prefix)), None)

    def _replacement(self, path: str) -> "str | None":
        """Returns the submitted copy of a file that has been edited or deleted, and None for any other file."""
        name = self._name_in_folder(path)
        if not name:
            return None
        if self._hashes is None:
            copy = os.path.join(self._files, name)
            submitted = _read_if_present(copy)
            return None if submitted is None or submitted == _read_if_present(path) else copy
        if name in self._hashes and self._sha256(_read_if_present(path) or b"").hexdigest() != self._hashes[name]:
            # A program could catch an ImportError, and continue without the module.
            raise RuntimeError(f"{path} changed after the job was submitted; undo the change, or submit the job again")
        return None


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def _read_if_present(path: str) -> "bytes | None":
    try:
        return _read(path)
    except OSError:
        return None
