"""Tells the user's files from those of the system, of installed libraries and of caches."""

import os
import re
import sys

_SYSTEM_FOLDERS = ("/proc", "/sys", "/etc", "/run", "/usr", "/lib", "/lib64", "/var/lib", "/var/cache", "/dev/fd")

# A folder with one of these names, or with a name that starts so, has no inputs.
_EXCLUDED_PARTS = (
    "/site-packages/",
    "/dist-packages/",
    "/__pycache__/",
    "/.cache/",
    "/.git/",
    "/.hg/",
    "/torchinductor_",
    "/.muster/",
    "/muster-boot-",
    "/muster-replaced/",
)

# The variables that move a cache, or the settings of a tool.
_FOLDER_VARIABLES = (
    *("MPLCONFIGDIR", "MUSTER_CACHE", "MUSTER_STATE", "NUMBA_CACHE_DIR", "PYTHONPYCACHEPREFIX", "TORCH_EXTENSIONS_DIR"),
    *("HF_DATASETS_CACHE", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "WANDB_CACHE_DIR"),
)
# People point these at a scratch folder that also has their own files. Libraries use the entries that start so.
_TOOL_ENTRIES = ("fontconfig/", "huggingface/", "matplotlib/", "muster/", "pip/", "torch/", "uv/", "wandb/")
_HUB_ENTRIES = (".locks/", "datasets--", "models--", "version")
_SHARED_FOLDER_VARIABLES = {
    **dict.fromkeys(("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME"), _TOOL_ENTRIES),
    **dict.fromkeys(("HF_HUB_CACHE", "TRANSFORMERS_CACHE"), _HUB_ENTRIES),
    "HF_HOME": (
        ".",
        "accelerate/",
        "assets/",
        "datasets/",
        "hub/",
        "metrics/",
        "modules/",
        "stored_",
        "token/",
        "xet/",
    ),
    "TORCH_HOME": ("hub/",),
}

_MAX_CACHED_FOLDERS = 4096


class Places:
    """The folders in which a program's inputs and results may lie."""

    def __init__(self, project: str, own_folders: "list[str]") -> None:
        self.project = os.path.realpath(project)
        self._prefixes = (os.path.join(self.project, ""), os.path.join(os.path.abspath(project), ""))
        # The start of the names in each folder that was asked for, or None if it is excluded.
        self._folder_names: dict[str, str | None] = {}
        self._excluded: tuple[str, ...] = ()
        folders = [*_SYSTEM_FOLDERS, *own_folders, os.path.dirname(os.__file__)]
        for prefix in (sys.prefix, sys.base_prefix):
            # The project may be inside the prefix.
            folders += [prefix, os.path.join(prefix, "bin"), os.path.join(prefix, "lib")]
        for folder in folders:
            self.exclude(folder)
        for name in (*_FOLDER_VARIABLES, *_SHARED_FOLDER_VARIABLES):
            self.on_variable_set(name, os.environ.get(name, ""))
        # Tools keep their settings and credentials in the hidden files of the home directory.
        self._exclude_prefix(os.path.join(os.path.expanduser("~"), "."))

    def exclude(self, folder: str) -> None:
        """Leaves out a folder, unless the project is inside it."""
        self._exclude_prefix(os.path.join(os.path.abspath(folder), ""))

    def on_variable_set(self, name: str, value: str) -> None:
        """Follows a cache that the program moves."""
        if value and name in _FOLDER_VARIABLES:
            self.exclude(value)
        for start in _SHARED_FOLDER_VARIABLES.get(name, ()) if value else ():
            self._exclude_prefix(os.path.join(os.path.abspath(value), start))

    def name_of(self, path: str) -> "str | None":
        """Returns the name of a user's file, which is relative if the file is in the project, or else None."""
        folder, _, file = path.rpartition("/")
        # The files of a data set share a few folders. Any other name may be that of an excluded folder.
        if not folder or file.startswith(".") or "." not in file:
            return self._find_name(path)
        try:
            prefix = self._folder_names[folder]
        except KeyError:
            if len(self._folder_names) >= _MAX_CACHED_FOLDERS:
                self.forget_folders()
            name = self._find_name(f"{folder}/_")
            prefix = None if name is None else name[:-1]
            self._folder_names[folder] = prefix
        return None if prefix is None else prefix + file

    def forget_folders(self) -> None:
        """Clears the cache, which has relative paths too."""
        self._folder_names = {}

    def _find_name(self, path: str) -> "str | None":
        path = os.path.abspath(path)
        inside = path + "/"
        if inside.startswith(self._excluded):
            return None
        name = path
        for prefix in self._prefixes:
            if inside.startswith(prefix):
                name = path[len(prefix) :] or "."
                break
        parts = f"/{name}/"
        for part in _EXCLUDED_PARTS:
            if part in parts:
                return None
        return name

    def path_of(self, name: str) -> str:
        """Returns the absolute path of a name."""
        return os.path.join(self.project, name)

    def is_in_project(self, path: str) -> bool:
        """Returns whether a file's contents are stored in the project, and not behind a link that leaves it."""
        return os.path.realpath(path).startswith(self._prefixes[0])

    def _exclude_prefix(self, prefix: str) -> None:
        if not any(project.startswith(prefix) for project in self._prefixes):
            self._excluded += (prefix,)
            self.forget_folders()


def lineage(path: str) -> "list[str]":
    """Returns a path and the folders above it."""
    return [path[: match.start()] for match in re.finditer("/|$", path)]
