"""The warning that names the attributes which a restarted process would not restore."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from types import FunctionType
from typing import NamedTuple

from torch import nn

from muster._origin import is_installed
from muster._plan import launch_plan
from muster._scan.exclusions import LOCAL_DECLARATION
from muster._scan.owners import CONTENTS, Attribute
from muster._scan.scanner import Scanner

_SINGULAR = {"s": "s", "has": "has", "is": "is", "was": "was", "it": "it", "them": "it"}
_PLURAL = {"s": "", "has": "have", "is": "are", "was": "were", "it": "they", "them": "them"}

_LIBRARY_REMEDY = "which `muster check --adapt` tests, turn off the option that uses {them}, or run without --adapt"

_INDEX = re.compile(r"(?<=[.\[])\d+(?=[.\]])")


class Problem(NamedTuple):
    """The predicate of a sentence about some attributes, and what to do if training depends on them.

    Both may have the placeholders of ``_SINGULAR``.
    """

    description: str
    remedy: str


# The attribute's name, the two texts of its problem, and how to declare it local. Ranks exchange these.
Finding = tuple[str, str, str, str]


class Findings:
    """Collects findings, and names the new ones in one warning. ``warn`` takes a topic and a message."""

    def __init__(self, scanner: Scanner, warn: Callable[[str, str], None]) -> None:
        self._scanner = scanner
        self._warn = warn
        self._pending: dict[str, Finding] = {}
        self._reported: set[str] = set()
        self._num_incomparable = 0
        # Only the first rank prints, so each rank sends its findings with its next results.
        self.unsent: list[Finding] = []

    def add(self, attribute: Attribute, problem: Problem) -> None:
        """Name an attribute in the next warning, unless it is local or has been named."""
        name = ".".join(str(part) for part in attribute if part != CONTENTS)
        if self._is_reported(name) or name in self._pending or self._scanner.is_local(attribute):
            return
        finding = (name, problem.description, problem.remedy, self._declaration(attribute))
        if launch_plan().adapted_replicas and is_installed(type(self._scanner.owners[attribute[0]].value).__module__):
            finding = (name, problem.description, _LIBRARY_REMEDY, "")
        self._pending[name] = finding
        self.unsent.append(finding)

    def receive(self, findings: Iterable[Finding]) -> None:
        """Add the findings that any rank has sent."""
        received = {finding[0]: finding for finding in findings}
        self.unsent = [finding for finding in self.unsent if finding[0] not in received]
        self._pending.update({name: each for name, each in received.items() if not self._is_reported(name)})

    def report(self) -> None:
        """Print one warning about all findings since the last call."""
        self._add_incomparable()
        if not self._pending:
            return
        findings = list(self._pending.values())
        self._pending = {}
        by_problem: dict[Problem, list[str]] = defaultdict(list)
        for name, description, remedy, _ in findings:
            by_problem[Problem(description, remedy)].append(name)
        sentences = []
        for problem, names in by_problem.items():
            subjects = _abbreviate(names)
            self._reported.update(subjects)
            predicate = f"{problem.description}; if training depends on {{them}}, {problem.remedy}"
            words = _SINGULAR if len(names) == 1 else _PLURAL
            sentences.append(f"{', '.join(subjects)} {predicate.format_map(words)}")
        first_name = findings[0][0]
        declaration = next((declaration for *_, declaration in findings if declaration), None)
        if declaration and len(findings) == 1:
            sentences.append(f"Otherwise declare it local with {declaration}")
        elif declaration:
            sentences.append(f"Declare the others local, as with {declaration}")
        self._warn(first_name, ". ".join(sentences))

    def _is_reported(self, name: str) -> bool:
        return name in self._reported or _INDEX.sub("*", name) in self._reported

    def _add_incomparable(self) -> None:
        incomparable = list(self._scanner.incomparable.items())
        for attribute, reason in incomparable[self._num_incomparable :]:
            escaped = reason.partition("\n")[0].replace("{", "{{").replace("}", "}}")
            description = f"cannot be compared ({escaped}), so a change inside {{them}} can be lost unnoticed"
            self.add(attribute, Problem(description, "do not change {them} in place"))
        self._num_incomparable = len(incomparable)

    def _declaration(self, attribute: Attribute) -> str:
        name, key = attribute
        owner = self._scanner.owners[name]
        is_function = type(owner.value) is FunctionType
        if owner.parent and (key == CONTENTS or is_function or type(owner.value) is nn.Parameter):
            return self._declaration(owner.parent)
        if is_function:
            return f'{owner.value.__name__}.{LOCAL_DECLARATION} = ["{key}"]'
        return f'{LOCAL_DECLARATION} = ["{key}"] in {type(owner.value).__name__}'


def _abbreviate(names: list[str]) -> list[str]:
    """Replace the names that differ only in an index, as with the layers of a model, by one with an asterisk."""
    by_pattern: dict[str, list[str]] = defaultdict(list)
    for name in names:
        by_pattern[_INDEX.sub("*", name)].append(name)
    return [matches[0] if len(matches) == 1 else pattern for pattern, matches in by_pattern.items()]
