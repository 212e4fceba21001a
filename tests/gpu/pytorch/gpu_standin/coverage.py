"""Lists the lines of the Python package that only a GPU can reach, and that no test on the stand-in has reached.

    export STANDIN_COVERAGE=$(mktemp -d)
    sh scripts/test.sh devices --full
    PYTHONPATH=tests/gpu/pytorch python3 -m gpu_standin.coverage

Each process appends a line when it first runs it, so that a kill loses nothing. This needs Python 3.12.
"""

import ast
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import CodeType

_PACKAGE = Path(__file__).resolve().parents[4] / "python/muster"
# A statement counts if it, or the condition of a branch around it, matches this.
_GPU_CODE = re.compile(r"(?<!not )\b(\w+\.)*(cuda|is_cuda|_?is_on_device|_stream is not None)\b|\bnccl\.|\"cuda\"")
_GPU_MODULES = ("nccl.py", "offloading.py", "snapshot.py", "upload.py", "timestamps.py", "determinism.py")


def record(folder: str) -> None:
    """Append the lines that this process runs to a file in ``folder``."""
    descriptor = os.open(os.path.join(folder, "lines"), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    monitoring = sys.monitoring

    def on_line(code: CodeType, line: int) -> object:
        if "/muster/" in code.co_filename:
            os.write(descriptor, f"{code.co_filename.rpartition('/muster/')[2]}:{line}\n".encode())
        return monitoring.DISABLE

    monitoring.use_tool_id(monitoring.COVERAGE_ID, "gpu_standin")
    monitoring.register_callback(monitoring.COVERAGE_ID, monitoring.events.LINE, on_line)
    monitoring.set_events(monitoring.COVERAGE_ID, monitoring.events.LINE)


def _gpu_statements(node: ast.AST, is_in_gpu_code: bool) -> Iterator[ast.stmt]:
    for name, value in ast.iter_fields(node):
        is_guarded = isinstance(node, ast.If) and name == "body" and bool(_GPU_CODE.search(ast.unparse(node.test)))
        for child in value if isinstance(value, list) else []:
            if not isinstance(child, ast.stmt | ast.ExceptHandler | ast.match_case):
                continue
            if hasattr(child, "body") or isinstance(child, ast.Match):
                yield from _gpu_statements(child, is_in_gpu_code or is_guarded)
            elif _is_executable(child) and (is_in_gpu_code or is_guarded or _GPU_CODE.search(ast.unparse(child))):
                yield child


def _is_executable(statement: ast.stmt) -> bool:
    is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    return not is_docstring and not isinstance(statement, ast.Import | ast.ImportFrom)


def main() -> None:
    reached = set(Path(os.environ["STANDIN_COVERAGE"], "lines").read_text().splitlines())
    num_statements = 0
    missed = []
    for path in sorted(_PACKAGE.rglob("*.py")):
        name = path.relative_to(_PACKAGE)
        for statement in _gpu_statements(ast.parse(path.read_text()), is_in_gpu_code=path.name in _GPU_MODULES):
            num_statements += 1
            lines = range(statement.lineno, (statement.end_lineno or statement.lineno) + 1)
            if not any(f"{name}:{line}" in reached for line in lines):
                missed.append(f"{name}:{statement.lineno}: {ast.unparse(statement)[:80]}")
    print(*missed, f"{num_statements - len(missed)} of {num_statements} statements were reached", sep="\n")


if __name__ == "__main__":
    main()
