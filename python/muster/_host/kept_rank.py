"""Notes whether the set-up code remembers that its process is not the first rank, as in ``is_main = run.is_first``.

Such a process cannot take over that role, so its rank starts it again as the first one. That costs a start and the
variables that are not saved, which an answer that only guards a ``print`` is not worth.
"""

import ast
import linecache
import re
from contextlib import suppress
from functools import cache

from muster._host import startup
from muster._internals import frames

_ROLE = re.compile(r"is_first|in_first_group|main_process|process_zero|process_index|should_save")
_ASSIGNMENTS = (ast.Assign, ast.AnnAssign, ast.AugAssign, ast.NamedExpr, ast.Return, ast.FunctionDef)

_is_setting_up = True
_is_kept = False


def note_answer(is_first: bool) -> bool:
    """Return the answer to a question about the first rank, which the user's code may have asked."""
    global _is_kept
    if _is_setting_up and not is_first and not _is_kept and (frame := frames.calling_user_frame()):
        _is_kept = _keeps_role(frame.f_code.co_filename, frame.f_lineno)
    return is_first


def end_set_up() -> bool:
    """Return whether the program may remember that it is not the first rank."""
    global _is_setting_up
    _is_setting_up = False
    view = startup.process_view()
    return _is_kept or (view is not None and view.has_denied_first)


@cache
def _keeps_role(file: str, line: int) -> bool:
    """Return whether a line assigns the role to a variable, or assigns others depending on it."""
    with suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
            asking = node.test if isinstance(node, ast.If) else node
            is_candidate = isinstance(node, (ast.If, *_ASSIGNMENTS)) and not isinstance(node, ast.FunctionDef)
            if is_candidate and _covers(asking, line) and _ROLE.search(ast.unparse(asking)):
                return any(isinstance(each, _ASSIGNMENTS) for each in ast.walk(node))
    return False


def _covers(node: ast.AST, line: int) -> bool:
    return getattr(node, "lineno", 0) <= line <= getattr(node, "end_lineno", 0)
