"""Tells the user's own modules from those of libraries."""

import sys
import sysconfig
from functools import cache


@cache
def is_installed(module: str) -> bool:
    """Return whether a module belongs to Python, Muster or an installed package, rather than to the user's program."""
    package = str(module).partition(".")[0]
    if package == "__main__":
        return False
    if package == "muster" or package in sys.builtin_module_names:
        return True
    # An extension's submodule has no file, and neither has a namespace package.
    paths = (getattr(sys.modules.get(name), "__file__", None) for name in (module, package))
    path = next(filter(None, paths), "")
    return "-packages/" in path or path.startswith(sysconfig.get_path("stdlib"))
