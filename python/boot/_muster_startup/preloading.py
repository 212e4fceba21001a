"""Starts a program again without preloading, if it does something first that affects its import of PyTorch.

PyTorch and its libraries read many variables once, on import, and the program may put other copies of them in
``sys.path``. The keeper looks for such changes in the program's source, but cannot see those of installed packages or
of generated code.
"""

import builtins
import os
import sys
from importlib.machinery import PathFinder
from typing import Any

# Muster, scikit-learn and OpenCV set these on import, and they do not configure PyTorch.
_HARMLESS_PREFIXES = ("MUSTER_", "KMP_DUPLICATE_LIB_OK", "KMP_INIT_AT_FORK", "LD_LIBRARY_PATH", "QT_")
# Lightning sets this on import, and PyTorch reads it on each call of `torch.cuda.is_available`.
_HARMLESS_NAME = "PYTORCH_NVML_BASED_CUDA_CHECK"


def check_at_import_of_torch(command: list[str], *, is_first: bool) -> None:
    """Compares the environment and ``sys.path`` at the program's first ``import torch`` with the current ones."""
    variables = dict(os.environ)
    path = list(sys.path)
    preloaded = [name for name in list(sys.modules) if "." not in name and hasattr(sys.modules[name], "__file__")]
    folder = os.getcwd()
    pid = os.getpid()
    original = builtins.__import__
    is_checked = False

    def import_and_check(name: str, *args: Any, **kwargs: Any) -> Any:
        nonlocal is_checked
        if is_checked or name.partition(".")[0] != "torch":
            return original(name, *args, **kwargs)
        is_checked = True
        # The program may have wrapped this function in its own.
        if builtins.__import__ is import_and_check:
            builtins.__import__ = original
        change = _describe_change(variables, path, preloaded)
        if change and os.getpid() == pid:
            if is_first:
                print(
                    f"note: the program {change} before it imports torch, so it starts again without preloading",
                    file=sys.stderr,
                    flush=True,
                )
            os.chdir(folder)
            os.execvpe(command[0], command, variables)
        return original(name, *args, **kwargs)

    builtins.__import__ = import_and_check


def _describe_change(variables: dict[str, str], path: list[str], preloaded: list[str]) -> "str | None":
    if changed := _changed_names(variables):
        return f"sets {', '.join(changed)}"
    if sys.path != path and (hidden := [name for name in preloaded if _origin(name, sys.path) != _origin(name, path)]):
        return f"puts its own {', '.join(hidden)} in sys.path"
    return None


def _origin(name: str, path: list[str]) -> "str | None":
    spec = PathFinder.find_spec(name, path)
    return os.path.realpath(spec.origin) if spec and spec.origin else None


def _changed_names(initial: dict[str, str]) -> list[str]:
    names = sorted({*initial, *os.environ} - {_HARMLESS_NAME})
    changed = [name for name in names if os.environ.get(name) != initial.get(name)]
    return [name for name in changed if not name.startswith(_HARMLESS_PREFIXES)]
