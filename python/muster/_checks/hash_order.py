"""The note for a script whose results under plain ``python`` may depend on the order of a set."""

import ast
import linecache
import os
import sys
from contextlib import suppress
from functools import cache

from muster._host.console import print_line
from muster._origin import is_installed

_ORDERED_BY_HASH = ("set", "frozenset", "hash")
_INDEPENDENT_OF_ORDER = ("sorted", "len", "min", "max", "any", "all")


@cache
def note_hash_order() -> None:
    """Name the first set in the user's modules, unless strings have the hashes that they have on a rank."""
    if not sys.flags.hash_randomization:
        return
    for name, module in list(sys.modules.items()):
        path = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(path, str) and path.endswith(".py") and not is_installed(name) and (line := _first_set(path)):
            print_line(
                f"note: {os.path.basename(path)}, line {line} uses a set or a hash. If training depends on the order of"
                " strings in it, each start of Python gives another result; sort them, or set PYTHONHASHSEED=0 as"
                " `muster run` does"
            )
            return


def _first_set(path: str) -> int | None:
    """Return the first line with a set or a hash that is not immediately sorted, counted or compared."""
    lines = []
    with suppress(SyntaxError, ValueError, RecursionError):
        for parent in ast.walk(ast.parse("".join(linecache.getlines(path)))):
            if isinstance(parent, ast.Compare) or _is_call(parent, _INDEPENDENT_OF_ORDER):
                continue
            for node in ast.iter_child_nodes(parent):
                is_set = isinstance(node, ast.Set | ast.SetComp) or _is_call(node, _ORDERED_BY_HASH)
                if is_set and isinstance(node, ast.expr):
                    lines.append(node.lineno)
    return min(lines, default=None)


def _is_call(node: ast.AST, names: tuple[str, ...]) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in names
