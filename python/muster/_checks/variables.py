"""Decides which saved variables a restart restores. See ADR 79.

Variables that have always changed together describe each other, as ``best_loss`` and ``best_state`` do, or a table and
its cached length. Restoring only some of them could break a program that is right if all of them start over.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from muster._state.variables import NUM_PARTS, Entry

ADVICE = "keep such values in run.state, or pass a copy of the model to muster.Run"


class Recovery(NamedTuple):
    restored: list[str]
    # The names of the lost copies of the weights, each with the numbers that describe it.
    conflicts: dict[str, list[str]]


def plan_recovery(entries: Mapping[str, Entry]) -> Recovery:
    """Decide about the entries of one phase."""
    recovery = Recovery([name for name, entry in entries.items() if entry.kind == "temporary" and entry.value], {})
    last_step = max((entry.time for entry in entries.values()), default=0) // NUM_PARTS
    groups: dict[int, dict[str, Entry]] = defaultdict(dict)
    for name, entry in entries.items():
        if entry.kind != "temporary":
            groups[entry.history][name] = entry
    for group in groups.values():
        saved = {name: entry.kind for name, entry in group.items() if entry.value}
        lost = {name: entry.kind for name, entry in group.items() if not entry.value}
        numbers = [name for name, kind in saved.items() if kind in ("integer", "real")]
        if numbers and "weights" in lost.values():
            recovery.conflicts.update({name: numbers for name, kind in lost.items() if kind == "weights"})
            recovery.restored.extend(saved)
            continue
        # Variables that change in every step do so together by coincidence.
        entry = next(iter(group.values()))
        is_related = entry.streak < 2 or entry.time // NUM_PARTS < last_step
        # Integers may be the key of a lost cache. A real number is more likely a score.
        if is_related and set(lost.values()) - {"collection"} and "real" not in saved.values():
            continue
        # A label may mark work that each process must repeat, unless that work has changed a saved value.
        has_effect = is_related and set(saved.values()) != {"label"} and not set(lost.values()) - {"collection"}
        recovery.restored.extend(name for name, kind in saved.items() if kind != "label" or has_effect)
    return recovery


def describe_conflict(name: str, numbers: list[str]) -> str:
    return f"{name} is a copy of the weights that changes together with {', '.join(numbers)}, but cannot be saved"
