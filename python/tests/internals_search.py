"""Finds other libraries' private names, patches and frame inspection in the source of the package.

``python internals_search.py FOLDER`` prints the counts for any version of the package.
"""

import ast
import re
import sys
from functools import cache
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "muster"

# The standard library documents these.
PUBLIC = {"_replace", "_asdict", "_make", "_fields", "_exit", "_getframe"}
# Muster's own attributes with the same name as one of PyTorch's.
OWN = ("gradients._scale",)
# These are meant to be assigned.
SETTINGS = ("sys.", "torch.backends.", "rank_zero_only.rank")
FRAME_NAMES = {"_getframe", "currentframe", "walk_stack", "f_back", "f_code", "f_locals", "f_globals"}


class Search:
    """The findings outside the ``_internals`` modules, as sets of (file, line, name)."""

    def __init__(self, folder):
        self.names = set()
        self.patches = set()
        trees = parse(folder, "*.py")
        self.frame_files = {
            str(path)
            for path, tree in trees.items()
            if any(node.attr in FRAME_NAMES for node in nodes(tree, ast.Attribute))
        }
        trees = {path: tree for path, tree in trees.items() if "_internals" not in str(path)}
        self._own = {name for tree in trees.values() for name in defined_names(tree)}
        declared = declared_names()
        for path, tree in trees.items():
            known = declared["_internals"] | declared.get(path.parts[0], set())
            for node, name in self._private_names(tree, known):
                if is_private(name):
                    self.names.add((str(path), node.lineno, name))
            self.patches.update((str(path), node.lineno, name) for node, name in patches(tree))

    def _private_names(self, tree, known):
        """Yield the names that an ``_internals`` module declares, or that Muster defines nowhere."""
        imported = set()
        for node, name, alias in foreign_imports(tree):
            imported.add(alias)
            yield from ((node, part) for part in name.split("."))
        for node in nodes(tree, ast.Attribute):
            if not is_private(node.attr) or ast.unparse(node).endswith(OWN):
                continue
            is_on_self = ast.unparse(node.value) in ("self", "super()")
            if node.attr not in self._own or root(node) in imported or (node.attr in known and not is_on_self):
                yield node, node.attr
        for subclass in nodes(tree, ast.ClassDef):
            if any(root(base) in {*imported, "internals"} - sys.stdlib_module_names for base in subclass.bases):
                inherited = known - {method.name for method in nodes(subclass, ast.FunctionDef)}
                yield from ((node, node.attr) for node in nodes(subclass, ast.Attribute) if node.attr in inherited)
        formatted = {part for node in nodes(tree, ast.JoinedStr) for part in node.values}
        for node in nodes(tree, ast.Constant):
            if node.value in known and node not in formatted:
                yield node, node.value
        for node in nodes(tree, ast.Call):
            names = [keyword.arg for keyword in node.keywords]
            is_by_name = getattr(node.func, "id", None) in ("getattr", "hasattr", "setattr", "delattr")
            if is_by_name and ast.unparse(node.args[0]) != "self":
                names += [part.value for part in nodes(node.args[1], ast.Constant)][:1]
            yield from ((node, name) for name in names if name not in self._own)


def patches(tree):
    """Yield the assignments to an attribute of an imported module or class."""
    imported = {alias for _, _, alias in foreign_imports(tree)}
    for node in nodes(tree, ast.Attribute):
        is_assigned = isinstance(node.ctx, ast.Store) and root(node) in imported
        if is_assigned and not ast.unparse(node).startswith(SETTINGS):
            yield node, ast.unparse(node)
    for node in nodes(tree, ast.Call):
        function = getattr(node.func, "id", None)
        if function in ("Patch", "Library") or (
            function in ("setattr", "overriding") and root(node.args[0]) in imported
        ):
            yield node, ast.unparse(node)


def declared_names():
    """Return the private names in the ``_internals`` modules, by subpackage."""
    declared = {}
    for path, tree in (parse(PACKAGE, "_internals.py") | parse(PACKAGE, "_internals/*.py")).items():
        names = (node.value for node in nodes(tree, ast.Constant))
        declared.setdefault(path.parts[0], set()).update(filter(is_private, names))
    return declared


def defined_names(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            yield node.attr


def foreign_imports(tree):
    """Yield each import from outside Muster, with the full name and the variable that it binds."""
    for node in nodes(tree, ast.Import | ast.ImportFrom):
        for alias in node.names:
            name = f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
            if name.partition(".")[0] != "muster":
                yield node, name, alias.asname or alias.name.partition(".")[0]


def is_private(name):
    return isinstance(name, str) and name not in PUBLIC and re.fullmatch(r"_(?!muster)[A-Za-z]\w*\.?", name)


def root(node):
    """Return the variable with which a chain of attributes begins."""
    while isinstance(node, ast.Attribute):
        node = node.value
    return getattr(node, "id", None)


def nodes(tree, kind):
    return [node for node in walk(tree) if isinstance(node, kind)]


@cache
def walk(tree):
    return list(ast.walk(tree))


def parse(folder, pattern):
    return {path.relative_to(folder): ast.parse(path.read_text()) for path in folder.rglob(pattern)}


if __name__ == "__main__":
    search = Search(Path(sys.argv[1]))
    print(f"private names: {len({name for _, _, name in search.names})}, in {len(search.names)} places")
    print(f"patching statements: {len(search.patches)}")
    print(f"files that inspect frames: {len(search.frame_files)}", *sorted(search.frame_files))
