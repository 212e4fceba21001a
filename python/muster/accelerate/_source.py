"""Reads the source of the epoch loop, for a warning. What it finds never ends a run or changes its results."""

import ast
import linecache
from types import FrameType


def batch_index(frame: FrameType) -> str | None:
    """Return the name of the index in ``enumerate(loader)``, if the epoch loop that ``frame`` is entering uses it."""
    try:
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
    except SyntaxError:
        return None
    epoch_loops = [loop for loop in _loops(tree) if loop.lineno <= frame.f_lineno < loop.body[0].lineno]
    for loop in (loop for outer in epoch_loops for loop in _loops(outer) if loop is not outer):
        is_training = any(getattr(node, "attr", None) == "backward" for node in ast.walk(loop))
        if is_training and "enumerate(" in ast.unparse(loop.iter) and isinstance(loop.target, ast.Tuple):
            name = ast.unparse(loop.target.elts[0])
            names = (node for node in ast.walk(loop) if isinstance(node, ast.Name))
            if any(node.id == name and isinstance(node.ctx, ast.Load) for node in names):
                return name
    return None


def _loops(tree: ast.AST) -> list[ast.For]:
    return [node for node in ast.walk(tree) if isinstance(node, ast.For)]
