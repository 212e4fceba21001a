"""The saved form of the variables that a loop has changed. They are records of the state's appendix.

A process saves its own variables, and those that the first rank has announced, in case it becomes the first rank.
"""

import pickle
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch

from muster._plan import launch_plan
from muster._serialize import dumps_loadable, loads
from muster._state.appendix import RECORD_OVERHEAD_BYTES
from muster._tensors.placement import place, placement_of

# The forms of an initial value that is not compared.
UNASSIGNED = b""
SOME_OBJECT = b"object"

# The space that is left for the integer buffers, which the state adds later.
_MARGIN_BYTES = 64 << 10

_HEADER = "variables"
_OWN = "own"
_OF_FIRST = "first"


class Entry(NamedTuple):
    """The last change of a variable. With neither ``value`` nor ``is_lost``, the variable starts over silently."""

    # Twice the number of completed steps, plus 1 after the inner loop.
    time: int
    initial: bytes
    value: bytes = b""
    is_in_place: bool = False
    # Whether the inner loop changes the variable, so that each rank has its own value.
    is_per_rank: bool = False

    # The rest describes a value that is not a number.

    # Whether a restart loses it.
    is_lost: bool = False
    # The numbers that have changed whenever it has, and at no other time.
    partners: tuple[str, ...] = ()
    is_repeated: bool = False
    # Whether it is a copy of a model's weights.
    is_copy: bool = False
    # The dimensions of its tensors.
    sizes: tuple[int, ...] = ()


def encode_value(value: object) -> bytes:
    """Serialize the value of a variable, or raise an error."""
    if type(value) in (int, float):
        return pickle.dumps((value, []), protocol=4)
    return dumps_loadable((value, placement_of(value)))


def decode_value(data: bytes, device: torch.device) -> Any:
    """Undo :func:`encode_value`. The tensors that were on a device are placed on ``device``."""
    value, placement = loads(data)
    return place(value, placement, device)


class SavedVariables:
    """The serialized entries of all phases. A key is the number of a phase, a space and the name of a variable."""

    def __init__(self) -> None:
        # The number of completed steps. It stays 0 in a state of a release that saved no variables.
        self.step = 0
        self.own: dict[str, bytes] = {}
        self.of_first: dict[str, bytes] = {}
        # Whether the loaded entries were written by the same submission, and thus by the same code.
        self.is_same_code = True
        # Runs when the entries were replaced by those of another step.
        self.on_load: Callable[[], None] = lambda: None
        self._committed: dict[str, bytes] = {}
        self._submission = launch_plan().submission_id

    def put(self, key: str, entry: Entry) -> None:
        self.own[key] = pickle.dumps(tuple(entry), protocol=4)

    def commit(self, step: int) -> None:
        """Make the entries part of the state. A restart repeats the changes of a step that is not complete."""
        self.step = step
        self._committed = dict(self.own)

    def collect(self, free_bytes: int) -> list[bytes]:
        """Return the records of the appendix. Objects that do not fit count as lost."""
        if not self.step:
            return []
        entries = {(_OWN, key): data for key, data in self._committed.items()}
        entries.update(
            {(_OF_FIRST, key): data for key, data in self.of_first.items() if data != entries.get((_OWN, key))}
        )
        records = {key: pickle.dumps((key, data), protocol=4) for key, data in entries.items()}
        excess = sum(map(len, records.values())) + RECORD_OVERHEAD_BYTES * len(records) + _MARGIN_BYTES - free_bytes
        if excess > 0:
            for key in sorted(records, key=lambda key: -len(records[key])):
                entry = Entry(*loads(entries[key]))
                if excess > 0 and entry.sizes:
                    excess -= len(entry.value)
                    lost = entry._replace(value=b"", is_lost=True)
                    records[key] = pickle.dumps((key, pickle.dumps(tuple(lost), protocol=4)), protocol=4)
        # The header comes last, so that it is unreadable if any record is.
        return [*records.values(), pickle.dumps(((_HEADER, ""), (self.step, self._submission)), protocol=4)]

    def load(self, records: Mapping[Any, Any]) -> None:
        """Take the entries from the decoded records. A process that is already at their step keeps its own."""
        step, submission = records.get((_HEADER, ""), (0, None))
        if step == self.step and (step or not records):
            return
        named = [(key, data) for key, data in records.items() if isinstance(key, tuple)]
        self.own = {key: data for (section, key), data in named if section == _OWN}
        self.of_first = {key: data for (section, key), data in named if section == _OF_FIRST}
        self.is_same_code = submission == self._submission
        self.commit(step)
        self.on_load()


def entries_of_phase(serialized: Mapping[str, bytes], phase: int) -> dict[str, Entry]:
    """Deserialize the entries of one phase, and return them by the names of their variables."""
    prefix = key_of(phase, name="")
    return {key.removeprefix(prefix): Entry(*loads(data)) for key, data in serialized.items() if key.startswith(prefix)}


def key_of(phase: int, name: str) -> str:
    return f"{phase} {name}"
