"""The reference of the Python API. It is read from the syntax tree, so that it needs neither PyTorch nor a trainer."""

import ast
import re
import textwrap
from collections.abc import Iterator
from itertools import zip_longest

from sources import ROOT

PACKAGES = (
    "muster",
    "muster.accelerate",
    "muster.transformers",
    "muster.trl",
    "muster.sentence_transformers",
    "muster.lightning",
    "muster.client",
)
MAX_SIGNATURE_COLUMNS = 88


def python_api() -> Iterator[str]:
    """Yield the paragraphs of the page."""
    yield "# Python API"
    for package in PACKAGES:
        module = parse(package)
        yield f"## `{package}`"
        yield from docstring(module)
        assignments = (node for node in module.body if isinstance(node, ast.Assign))
        exports = next(node for node in assignments if ast.unparse(node.targets[0]) == "__all__")
        for name in ast.literal_eval(exports.value):
            yield f"### `{package}.{name}`"
            node = find_definition(module, name)
            if isinstance(node, ast.ClassDef):
                yield from describe_class(node)
            else:
                yield signature(name, node)
                yield from docstring(node)


def parse(module: str) -> ast.Module:
    path = ROOT / "python" / module.replace(".", "/")
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return ast.parse(file.read_text())


def find_definition(module: ast.Module, name: str) -> ast.ClassDef | ast.FunctionDef:
    for node in ast.walk(module):
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and node.name == name:
            return node
        if isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                if name == (alias.asname or alias.name):
                    return find_definition(parse(node.module), alias.name)
    raise SystemExit(f"{name} is in __all__, but is neither a class nor a function")


def describe_class(node: ast.ClassDef) -> Iterator[str]:
    methods = [child for child in node.body if isinstance(child, ast.FunctionDef)]
    constructors = [method for method in methods if method.name == "__init__"]
    paragraphs = list(docstring(node))
    for constructor in constructors:
        paragraphs += docstring(constructor)
        # A constructor without documented arguments, such as that of Step, is not for users.
        if "**Args:**" in paragraphs:
            yield signature(node.name, constructor)
    yield from paragraphs
    if entries := list(fields(node)):
        yield "**Fields:**"
        yield "\n".join(entries)
    for method in methods:
        if not method.name.startswith("_") and ast.get_docstring(method):
            yield f"#### `{node.name}.{method.name}`"
            yield signature(method.name, method)
            yield from docstring(method)


def fields(node: ast.ClassDef) -> Iterator[str]:
    for field, following in zip_longest(node.body, node.body[1:]):
        if not isinstance(field, ast.AnnAssign) or ast.unparse(field.target).startswith("_"):
            continue
        entry = f"- `{ast.unparse(field.target)}: {ast.unparse(field.annotation)}`"
        if isinstance(following, ast.Expr):
            entry += ": " + " ".join(inline_markup(ast.literal_eval(following.value)).split())
        yield entry


def signature(name: str, function: ast.FunctionDef) -> str:
    result = ast.unparse(function.returns) if function.returns else "None"
    if "property" in map(ast.unparse, function.decorator_list):
        return code_block(f"{name}: {result}")
    # Split at the commas before a parameter, but not at those within a type or a default value.
    parameters = re.split(r", (?=\*|\w+: )", ast.unparse(function.args))
    parameters = [parameter.replace("=", " = ", 1) for parameter in parameters if parameter != "self"]
    suffix = "" if result == "None" else f" -> {result}"
    text = f"{name}({', '.join(parameters)}){suffix}"
    if len(text) > MAX_SIGNATURE_COLUMNS:
        lines = "".join(f"    {parameter},\n" for parameter in parameters)
        text = f"{name}(\n{lines}){suffix}"
    return code_block(text)


def docstring(node: ast.Module | ast.ClassDef | ast.FunctionDef) -> Iterator[str]:
    """Convert a Google-style docstring to Markdown paragraphs."""
    text = inline_markup(ast.get_docstring(node) or "")
    for paragraph in filter(None, text.split("\n\n")):
        title, _, body = paragraph.partition("\n")
        if title in ("Args:", "Attributes:", "Raises:"):
            yield f"**{title}**"
            entries = re.sub(r"\n +", " ", textwrap.dedent(body))
            yield re.sub(r"^(.+?):", r"- `\1`:", entries, flags=re.MULTILINE)
        elif title == "Example:":
            yield code_block(body)
        elif paragraph.startswith("    "):
            yield code_block(paragraph)
        else:
            yield " ".join(paragraph.split())


def inline_markup(text: str) -> str:
    return re.sub(r":(attr|class|meth|func):", "", text).replace("``", "`")


def code_block(code: str) -> str:
    return f"```python\n{textwrap.dedent(code)}\n```"
