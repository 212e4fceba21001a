"""Finds the tests in the repository's source files, without asking the tools that run them."""

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass

from .system import ROOT, output

RUST_TEST = re.compile(r"^ *#\[(?:tokio::)?test\b.*?\bfn (\$?\w+)", re.MULTILINE | re.DOTALL)
JAVASCRIPT_TEST = re.compile(r"""^(?:test|it)\((["'`])(.*?)\1""", re.MULTILINE)


@dataclass(frozen=True)
class Definition:
    file: str
    name: str


def files(*patterns: str) -> list[str]:
    """Return the matching files that Git does not ignore."""
    names = output("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *patterns)
    return [name for name in names.split("\0") if (ROOT / name).is_file()]


def definitions(*patterns: str) -> list[Definition]:
    return [Definition(file, name) for file in files(*patterns) for name in names_in(file, (ROOT / file).read_text())]


def names_in(file: str, text: str) -> list[str]:
    if file.endswith(".rs"):
        # The tests that a macro defines have their names only after expansion.
        return [name for name in RUST_TEST.findall(text) if not name.startswith("$")]
    if file.endswith(".js"):
        return [name for _, name in JAVASCRIPT_TEST.findall(text)]
    return list(_python_tests(ast.parse(text, file), prefix=""))


def _python_tests(scope: ast.Module | ast.ClassDef, prefix: str) -> Iterator[str]:
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from _python_tests(node, prefix=f"{prefix}{node.name}.")
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            is_lightning_hook = node.name in ("test_step", "test_dataloader")
            if node.name.startswith("test_") and not is_lightning_hook:
                yield prefix + node.name
