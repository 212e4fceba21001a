"""The Markdown file with the results of the checks, and the output of their commands."""

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

_MAX_LINES_PER_COMMAND = 200

Status = Literal["ok", "FAIL", "skipped"]


@dataclass(frozen=True)
class Result:
    title: str
    status: Status
    description: str
    seconds: float
    transcript: Sequence[str]


def write_report(path: Path, machine: str, machine_transcript: Sequence[str], results: Sequence[Result]) -> None:
    lines = ["# Muster's check of PyTorch programs on GPUs", "", machine, ""]
    lines += ["| Check | Status | Result | Time |", "|---|---|---|---|"]
    for result in results:
        description = result.description.replace("|", "\\|")
        lines.append(f"| {result.title} | {result.status} | {description} | {result.seconds:.0f} s |")
    lines += _section("Machine", machine_transcript)
    for result in results:
        lines += _section(result.title, result.transcript)
    path.write_text("\n".join(lines) + "\n", errors="replace")


def _section(title: str, transcript: Sequence[str]) -> list[str]:
    if not transcript:
        return []
    lines = ["", f"## {title}"]
    for entry in transcript:
        command, *output = entry.splitlines()
        num_omitted = len(output) - _MAX_LINES_PER_COMMAND
        if num_omitted > 0:
            output = [f"({num_omitted} earlier lines are omitted)", *output[num_omitted:]]
        # Unlike a fence, indentation cannot be ended by the output.
        lines += ["", textwrap.indent("\n".join([command, *output]), "    ")]
    return lines
