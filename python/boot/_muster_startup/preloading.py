"""Starts a program again without preloading, if it changes the environment before it imports PyTorch.

PyTorch and its libraries read many variables once, on import, so a preloaded copy misses such a change. The keeper
looks for one in the program's source, but cannot see those of installed packages or of generated code.
"""

import builtins
import os
import sys
from typing import Any

# Muster, scikit-learn and OpenCV set these on import, and they do not configure PyTorch.
_HARMLESS_PREFIXES = ("MUSTER_", "KMP_DUPLICATE_LIB_OK", "KMP_INIT_AT_FORK", "LD_LIBRARY_PATH", "QT_")
# Lightning sets this on import, and PyTorch reads it on each call of `torch.cuda.is_available`.
_HARMLESS_NAME = "PYTORCH_NVML_BASED_CUDA_CHECK"


def check_at_import_of_torch(command: list[str], *, is_first: bool) -> None:
    """Compares the environment at the program's first ``import torch`` with the current one."""
    variables = dict(os.environ)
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
        changed = _changed_names(variables)
        if changed and os.getpid() == pid:
            if is_first:
                print(
                    f"note: the program sets {', '.join(changed)} before it imports torch, so it starts again without"
                    " preloading",
                    file=sys.stderr,
                    flush=True,
                )
            os.chdir(folder)
            os.execvpe(command[0], command, variables)
        return original(name, *args, **kwargs)

    builtins.__import__ = import_and_check


def _changed_names(initial: dict[str, str]) -> list[str]:
    names = sorted({*initial, *os.environ} - {_HARMLESS_NAME})
    changed = [name for name in names if os.environ.get(name) != initial.get(name)]
    return [name for name in changed if not name.startswith(_HARMLESS_PREFIXES)]
