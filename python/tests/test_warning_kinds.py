"""Checks in the source that every warning declares its kind, and that the manual lists every name for ``--allow``.

Run this file as a script to print the number of warnings of each kind.
"""

import ast
import re
import subprocess
import sys
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
MANUAL = ROOT / "docs/reference/refusals.md"
KINDS = ("speed", "rounding", "unknowable", "accepted", "service")

# The files that print warnings, and those that pass on a warning which has already been printed.
PRINTING_FILES = {
    "python/muster/_warnings.py",
    "python/boot/_muster_startup/warnings.py",
    "python/muster/_probe/records.py",
    "python/muster/client/_command.py",
}


class Findings:
    """The warnings and refusals in some files, given as their text by path."""

    def __init__(self, sources):
        self.kinds = Counter()
        self.names = set()
        self.problems = []
        trees = {path: ast.parse(text) for path, text in sources.items()}
        nodes = [(path, *pair) for path, tree in trees.items() for pair in walk(tree, parameters=set())]
        # A function that passes its own `kind` on is a way to warn too, so its callers must declare one.
        self._warning_functions = {"warn"}
        for path, node, _ in nodes:
            if isinstance(node, ast.FunctionDef) and any(map(passes_kind_on, ast.walk(node))):
                self._warning_functions.add(node.name)
                if "kind" in parameters_with_defaults(node):
                    self._reject(path, node, "kind has a default")
        for path, node, parameters in nodes:
            if path not in PRINTING_FILES and prints_warning(node):
                self._reject(path, node, "a warning that does not go through warn")
            if isinstance(node, ast.Call):
                self._check_warning(path, node, parameters)
                self._check_refusal(path, node, parameters)

    def _check_warning(self, path, call, parameters):
        function = call.args[0] if last_name(call.func) == "partial" and call.args else call.func
        # A callback gets its kind where it is created.
        is_callback = isinstance(function, ast.Name) and function.id in parameters
        if last_name(function) not in self._warning_functions or is_callback:
            return
        kind = keyword(call, "kind")
        if isinstance(kind, ast.Constant) and kind.value in KINDS:
            self.kinds[kind.value] += 1
        elif not (isinstance(kind, ast.Name) and kind.id == "kind" and "kind" in parameters):
            self._reject(path, call, "a warning without a literal kind")

    def _check_refusal(self, path, call, parameters):
        is_method = isinstance(call.func, ast.Attribute) and last_name(call.func.value).endswith("warnings")
        if last_name(call.func) != "require_allowed" and not (is_method and call.func.attr == "refuse"):
            return
        name = call.args[0] if call.args else keyword(call, "name")
        if isinstance(name, ast.Constant) and re.fullmatch("[a-z]+(-[a-z]+)*", name.value):
            self.names.add(name.value)
        elif not (path.endswith("/warnings.py") and last_name(name) in parameters):
            self._reject(path, call, "a refusal without a literal name in kebab case")

    def _reject(self, path, node, problem):
        self.problems.append(f"{path}:{node.lineno}: {problem}")


def walk(node, parameters):
    """Yield each node with the parameters of the functions around it."""
    yield node, parameters
    if isinstance(node, ast.FunctionDef | ast.Lambda):
        parameters = parameters | {part.arg for part in ast.walk(node.args) if isinstance(part, ast.arg)}
    for child in ast.iter_child_nodes(node):
        yield from walk(child, parameters)


def last_name(node):
    return getattr(node, "attr", None) or getattr(node, "id", "")


def keyword(call, name):
    return next((part.value for part in call.keywords if part.arg == name), None)


def passes_kind_on(node):
    return isinstance(node, ast.Call) and "warn" in last_name(node.func) and last_name(keyword(node, "kind")) == "kind"


def parameters_with_defaults(function):
    arguments = function.args
    positional = arguments.args[len(arguments.args) - len(arguments.defaults) :]
    named = [part for part, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True) if default]
    return {part.arg for part in (*positional, *named)}


def prints_warning(node):
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str) and node.value.lower().startswith("warning:")
    return isinstance(node, ast.Attribute) and node.attr in ("warning", "warn_explicit", "WARNING", "WARN")


@cache
def findings_in_package():
    paths = [path for folder in ("muster", "boot") for path in sorted((ROOT / "python" / folder).rglob("*.py"))]
    return Findings({str(path.relative_to(ROOT)): path.read_text() for path in paths})


def names_in_table(heading):
    """Return the first column of the table under a heading of the manual."""
    section = MANUAL.read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    return re.findall(r"^\| `([^`]+)` \|", section, flags=re.MULTILINE)


def test_every_warning_declares_its_kind():
    assert findings_in_package().problems == []


def test_manual_lists_the_kinds_that_are_used():
    assert sorted(names_in_table("Kinds of warnings")) == sorted(KINDS) == sorted(findings_in_package().kinds)


def test_manual_lists_the_names_of_all_refusals():
    assert sorted(names_in_table("In programs")) == sorted(findings_in_package().names)


@pytest.mark.parametrize(
    "code",
    [
        "warn('slow')",
        "warn('slow', kind='wrong')",
        "warn('slow', kind=choose())",
        "self._warnings.warn('topic', 'slow')",
        "warnings.warn('slow', stacklevel=1)",
        "logging.getLogger('muster').warning('slow')",
        "logger.log(logging.WARNING, 'slow')",
        "print(f'warning: {problem}')",
        "def tell(text, kind): warn(text, kind=kind)\ntell('slow', choose())",
        "def tell(text, *, kind='speed'): warn(text, kind=kind)",
        "require_allowed(name, 'wrong')",
        "run.warnings.refuse('Two words', 'wrong')",
    ],
)
def test_undeclared_warning_is_rejected(code):
    assert len(Findings({"example.py": code}).problems) == 1


@pytest.mark.parametrize("options", ["", "filename='train.log'", "level=logging.ERROR"])
def test_warning_is_printed_once_whatever_the_program_logs(tmp_path, options):
    code = f"import logging; logging.basicConfig({options}); import muster._warnings as w; w.warn('slow', kind='speed')"
    result = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert result.stderr.count("warning: slow") == 1


if __name__ == "__main__":
    findings = findings_in_package()
    for kind in KINDS:
        print(f"{kind}: {findings.kinds[kind]}")
    print(f"refusals with --allow: {', '.join(sorted(findings.names))}")
    raise SystemExit("\n".join(findings.problems) or None)
