"""Parses the code blocks of all Markdown pages. A test of the CLI parses their `muster` command lines."""

import ast
import json
import re
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator

import tomllib
from sources import ROOT, handwritten_pages

BLOCK = re.compile(r"^( *)```(?P<language>\w*)\n(?P<code>.*?)^\1```$", re.DOTALL | re.MULTILINE)
JOB_KEY_ROW = re.compile(r"^\| `(\w+)\.(\w+)` \|", re.MULTILINE)


def check_toml(code: str) -> None:
    """Parse a block, and look up its keys if all of its tables are those of a job file."""
    tables = {name: value for name, value in tomllib.loads(code).items() if isinstance(value, dict)}
    job_keys = set(JOB_KEY_ROW.findall((ROOT / "docs/reference/job-keys.md").read_text()))
    if not tables.keys() <= {name for name, _ in job_keys}:
        return
    for name, table in tables.items():
        for key in table:
            if (name, key) not in job_keys:
                raise ValueError(f"unknown job key {name}.{key}")


def check_json(code: str) -> None:
    """Parse a sequence of values, such as events."""
    rest = code.strip()
    while rest:
        _, end = json.JSONDecoder().raw_decode(rest)
        rest = rest[end:].strip()


def check_shell(code: str) -> None:
    result = subprocess.run(["bash", "-n"], input=code, capture_output=True, text=True)
    if result.returncode:
        raise ValueError(result.stderr.strip())


PARSERS: dict[str, Callable[[str], object]] = {
    "python": ast.parse,
    "toml": check_toml,
    "json": check_json,
    "sh": check_shell,
}
# Any other name is an error, so that a `py` or `bash` block cannot escape its check.
UNPARSED = ("text", "diff", "ini", "yaml", "rust", "promql")


def invalid_blocks(page: str) -> Iterator[tuple[int, str]]:
    """Yield the first line and the error of each invalid block."""
    for block in BLOCK.finditer(page):
        line = page.count("\n", 0, block.start()) + 1
        language = block["language"]
        if language in PARSERS:
            try:
                PARSERS[language](textwrap.dedent(block["code"]))
            except (SyntaxError, ValueError) as error:
                yield line, f"invalid {language} block: {error}"
        elif language not in UNPARSED:
            yield line, f"name the block's language: {', '.join([*PARSERS, *UNPARSED])}"


def main() -> None:
    problems = []
    for path in handwritten_pages():
        for line, error in invalid_blocks(path.read_text()):
            problems.append(f"{path}:{line}: {error}")
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
