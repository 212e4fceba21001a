"""Reads the source of the epoch loop, to explain warnings. What it finds never ends a run or changes its results."""

import ast
import linecache
from collections.abc import Iterator
from types import FrameType


class LoopSource:
    """The ``for`` statement that ``frame`` is entering. Nothing is found if its source is not available."""

    def __init__(self, frame: FrameType) -> None:
        try:
            tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
        except SyntaxError:
            tree = ast.parse("")
        self._epoch_loops = [loop for loop in _loops(tree) if loop.lineno <= frame.f_lineno < loop.body[0].lineno]
        self._batch_loops = [
            loop
            for outer in self._epoch_loops
            for loop in _loops(outer)
            if loop is not outer and any(getattr(node, "attr", None) == "backward" for node in ast.walk(loop))
        ]

    def stopping_variables(self) -> set[str]:
        """Return the variables that decide a ``break``, and whose values the loop carries over between iterations."""
        tests = [test for loop in self._epoch_loops + self._batch_loops for test in _break_tests(loop, [])]
        nodes = [node for loop in self._epoch_loops for node in ast.walk(loop)]
        carried = {ast.unparse(node.target) for node in nodes if isinstance(node, ast.AugAssign)}
        is_read_first: dict[str, bool] = {}
        for node in sorted((node for node in nodes if isinstance(node, ast.Name)), key=lambda node: node.lineno):
            is_read = isinstance(node.ctx, ast.Load)
            if is_read_first.setdefault(node.id, is_read) and not is_read:
                carried.add(node.id)
        return carried & {ast.unparse(node) for test in tests for node in ast.walk(test) if isinstance(node, ast.expr)}

    def batch_index(self) -> str | None:
        """Return the name of the index in ``enumerate(loader)``, if the loop uses it."""
        for loop in self._batch_loops:
            if "enumerate(" in ast.unparse(loop.iter) and isinstance(loop.target, ast.Tuple):
                name = ast.unparse(loop.target.elts[0])
                names = (node for node in ast.walk(loop) if isinstance(node, ast.Name))
                if any(node.id == name and isinstance(node.ctx, ast.Load) for node in names):
                    return name
        return None


def _loops(tree: ast.AST) -> list[ast.For]:
    return [node for node in ast.walk(tree) if isinstance(node, ast.For)]


def _break_tests(parent: ast.AST, enclosing: list[ast.expr]) -> Iterator[ast.expr]:
    """Yield the conditions around each statement that leaves a loop."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.Break | ast.Return):
            yield from enclosing
        elif not isinstance(node, ast.For | ast.While | ast.FunctionDef):
            yield from _break_tests(node, [*enclosing, node.test] if isinstance(node, ast.If) else enclosing)
