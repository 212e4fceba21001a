"""Finds the expressions in which a program takes one process's share of some work, such as ``rows[rank::size]``.

Such a share is computed from two plain integers, which the program may have read long before. No hook sees that, so
this module follows both numbers through the program's assignments and calls. Comparing or printing them is no division.
"""

import ast
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from enum import Flag


class _Source(Flag):
    """The numbers from which a value is computed."""

    NONE = 0
    RANK = 1
    SIZE = 2
    BOTH = 3


_VARIABLES = {
    **dict.fromkeys(("RANK", "LOCAL_RANK"), _Source.RANK),
    **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), _Source.SIZE),
}
_ATTRIBUTES = {
    **dict.fromkeys(("get_rank", "global_rank", "local_rank", "process_index", "local_process_index"), _Source.RANK),
    **dict.fromkeys(("get_world_size", "world_size", "num_processes"), _Source.SIZE),
}
# Functions whose result is computed from their arguments: numbers, and lists with one part for each process.
_CONVERSIONS = frozenset(
    ("int", "min", "max", "ceil", "floor", "round", "divmod", "array_split", "chunk", "split", "tensor_split")
)
# Functions that return a share if they get both numbers.
_SELECTIONS = frozenset(("range", "arange", "islice", "slice", "shard", "split_dataset_by_node"))

# The lines that compute or use a share. Each has the variables, such as `args.size`, that hold the number of shares.
Divisions = dict[int, set[str]]


def find_divisions(modules: Mapping[str, ast.Module]) -> dict[str, Divisions]:
    """Return the divisions in each of a program's files that has any. Changes the trees."""
    for tree in modules.values():
        _rename_local_variables(tree)
    flow = _Flow(list(modules.values()))
    lines = {path: flow.divisions(tree) for path, tree in modules.items()}
    return {path: found for path, found in lines.items() if found}


class _Flow:
    """The sources of all variables, attributes, parameters and functions, by their names."""

    def __init__(self, trees: list[ast.Module]) -> None:
        self._sources: dict[str, _Source] = defaultdict(lambda: _Source.NONE)
        bindings = list(_bindings([node for tree in trees for node in ast.walk(tree)]))
        has_grown = True
        while has_grown:
            has_grown = False
            for name, value in bindings:
                source = self._sources[name] | self._source_of(value, frozenset())
                has_grown |= source != self._sources[name]
                self._sources[name] = source

    def divisions(self, tree: ast.AST) -> Divisions:
        """Return the line of each division in a tree, and of each use of a variable that certainly holds its result."""
        lines: Divisions = {}
        shares = set(self._shares(tree))
        # Each node comes with the variables of the loops around it. `for rank in range(size)` covers all shares.
        pending = [(tree, frozenset[str]())]
        while pending:
            node, counters = pending.pop()
            counters |= _loop_variables(node)
            is_share = isinstance(node, ast.Name) and not _is_target(node) and node.id in shares - counters
            if isinstance(node, ast.expr) and (is_share or self._divides(node, counters)):
                lines.setdefault(node.lineno, set()).update(self._size_variables(node))
            pending += [(child, counters) for child in self._certain_children(node)]
        return lines

    def _certain_children(self, node: ast.AST) -> list[ast.AST]:
        """Return a node's children, except those that a condition may skip although their line runs."""
        match node:
            case ast.IfExp(test) if not self._size_variables(test):
                return [test]
            case ast.If(test, [first, *_], otherwise) if first.lineno == test.end_lineno:
                return [test, *otherwise]
            case ast.BoolOp(_, [first, *_]) if not self._size_variables(first):
                return [first]
        return list(ast.iter_child_nodes(node))

    def _size_variables(self, tree: ast.expr) -> set[str]:
        """Return the variables and attributes in an expression that are computed from the number of processes."""
        nodes = [node for node in ast.walk(tree) if isinstance(node, ast.Name | ast.Attribute)]
        sizes = [node for node in nodes if self._source_of(node, frozenset()) == _Source.SIZE]
        return {re.sub(r"@\d+", "", ast.unparse(node)) for node in sizes}

    def _shares(self, tree: ast.AST) -> Iterator[str]:
        """Yield the variables whose only assignment is a division, and is not under a condition."""
        counts = Counter(node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and _is_target(node))
        scopes = [node for node in ast.walk(tree) if isinstance(node, ast.Module | ast.FunctionDef)]
        for statement in (statement for scope in scopes for statement in scope.body):
            match statement:
                case ast.Assign([ast.Name(name)], value) if counts[name] == 1 and self._divides(value, frozenset()):
                    yield name

    def _divides(self, node: ast.expr, counters: frozenset[str]) -> bool:
        def source_of(*parts: ast.expr | None) -> _Source:
            return self._combine(list(parts), counters)

        match node:
            case ast.Subscript(slice=ast.Slice(lower, upper, step), ctx=ast.Load()):
                return source_of(lower, upper, step) == _Source.BOTH
            case ast.Subscript(slice=ast.Tuple(elts=[ast.Slice(lower, upper, step), *_]), ctx=ast.Load()):
                return source_of(lower, upper, step) == _Source.BOTH
            case ast.Subscript(slice=ast.BinOp(op=ast.Mod())):
                # `devices[rank % size]`
                return False
            case ast.Subscript(value, index, ast.Load()):
                return _Source.RANK in source_of(index) and source_of(value, index) == _Source.BOTH
            case ast.Compare(left, [ast.Eq() | ast.NotEq()], [right]):
                return any(
                    isinstance(remainder, ast.BinOp)
                    and isinstance(remainder.op, ast.Mod)
                    and source_of(remainder.right) == _Source.SIZE
                    and source_of(other) == _Source.RANK
                    for remainder, other in ((left, right), (right, left))
                )
            case ast.Call(function) if _name_of(function) in _SELECTIONS:
                return source_of(*_arguments(node)) == _Source.BOTH
        return False

    def _source_of(self, node: ast.expr | None, counters: frozenset[str]) -> _Source:
        match node:
            case ast.Name(name):
                return _Source.NONE if name in counters else self._sources[name]
            case ast.Attribute(attr=name):
                return _ATTRIBUTES.get(name, _Source.NONE) | self._sources[f".{name}"]
            case ast.Subscript(slice=ast.Constant(str(key))):
                return _VARIABLES.get(key, _Source.NONE)
            case ast.Call(function, [ast.Constant(str(key)), *_]) if _name_of(function) in ("get", "getenv"):
                return _VARIABLES.get(key, _Source.NONE)
            case ast.Call(function) if _name_of(function) in _CONVERSIONS:
                return self._combine(_arguments(node), counters)
            case ast.Call(function):
                name = _name_of(function)
                return _ATTRIBUTES.get(name, _Source.NONE) | self._sources[f"{name}()"]
            case ast.BinOp(left, _, right) if not isinstance(left, ast.List):
                return self._combine([left, right], counters)
            case ast.IfExp(_, body, otherwise):
                return self._combine([body, otherwise], counters)
            case ast.BoolOp(ast.Or(), values):
                return self._combine(list(values), counters)
        return _Source.NONE

    def _combine(self, nodes: list[ast.expr | None], counters: frozenset[str]) -> _Source:
        source = _Source.NONE
        for node in nodes:
            source |= self._source_of(node, counters)
        return source


def _rename_local_variables(tree: ast.Module) -> None:
    """Give the variables of each function a suffix, which tells them from others with the same name."""
    for function in [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.Lambda)]:
        nodes = list(ast.walk(function))
        own = {node.id for node in nodes if isinstance(node, ast.Name) and _is_target(node)}
        own |= {node.arg for node in nodes if isinstance(node, ast.arg)}
        shared = {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
        names = {name: f"{name}@{id(function)}" for name in own if _plain(name) not in shared}
        for node in nodes:
            if isinstance(node, ast.Name):
                node.id = names.get(node.id, node.id)
            elif isinstance(node, ast.arg):
                node.arg = names.get(node.arg, node.arg)


def _plain(name: str) -> str:
    return name.partition("@")[0]


def _is_target(name: ast.Name) -> bool:
    return isinstance(name.ctx, ast.Store)


def _bindings(nodes: list[ast.AST]) -> Iterator[tuple[str, ast.expr]]:
    """Yield each name with a value that it gets. An attribute is ``.name``, and a function's result ``name()``."""
    functions = {node.name: node for node in nodes if isinstance(node, ast.FunctionDef)}
    results = {
        name: [node.value for node in ast.walk(function) if isinstance(node, ast.Return) and node.value]
        for name, function in functions.items()
    }
    for name, values in results.items():
        yield from ((f"{name}()", value) for value in values)
    for node in nodes:
        match node:
            case ast.Assign(targets, value):
                # `rank, size = setup()`
                values = results.get(_name_of(value.func), []) if isinstance(value, ast.Call) else []
                for target in targets:
                    for each in (value, *values):
                        yield from _assignments(target, each)
            case ast.AnnAssign(target, _, ast.expr() as value) | ast.NamedExpr(target, value):
                yield from _assignments(target, value)
            case ast.Call(function, arguments, keywords) if _name_of(function) in functions:
                signature = functions[_name_of(function)].args
                names = [each.arg for each in (*signature.posonlyargs, *signature.args) if _plain(each.arg) != "self"]
                yield from zip(names, arguments, strict=False)
                by_keyword = {_plain(each.arg): each.arg for each in (*signature.args, *signature.kwonlyargs)}
                yield from ((by_keyword[each.arg], each.value) for each in keywords if each.arg in by_keyword)


def _assignments(target: ast.expr, value: ast.expr) -> Iterator[tuple[str, ast.expr]]:
    match target, value:
        case ast.Name(name), _:
            yield name, value
        case ast.Attribute(attr=name), _:
            yield f".{name}", value
        case ast.Tuple(targets), ast.Tuple(values):
            for pair in zip(targets, values, strict=False):
                yield from _assignments(*pair)


def _loop_variables(node: ast.AST) -> frozenset[str]:
    loops = [node] if isinstance(node, ast.For) else getattr(node, "generators", [])
    return frozenset(name.id for loop in loops for name in ast.walk(loop.target) if isinstance(name, ast.Name))


def _arguments(call: ast.Call) -> list[ast.expr | None]:
    return [*call.args, *(keyword.value for keyword in call.keywords)]


def _name_of(function: ast.expr) -> str:
    return getattr(function, "id", None) or getattr(function, "attr", "")
