"""The saved form of the variables that a loop has changed. They are one record of the state's appendix.

A process saves its own variables, and those that the first rank has announced, in case it becomes the first rank.
"""

import pickle
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from muster._scan.graph import SCALARS
from muster._serialize import dumps_loadable, loads
from muster._tensors.memory import is_on_device
from muster._tensors.placement import place, placement_of

# An entry's time is `NUM_PARTS` times the number of earlier steps, plus the part of the step. The update is the last.
BEFORE_INNER_LOOP = 0
INNER_LOOP = 1
NUM_PARTS = 3

# The forms of an initial value that is not compared.
UNASSIGNED = b""
SOME_OBJECT = b"object"

# The limit for a value that is saved even if it is a temporary, or if space is short.
SMALL_BYTES = 1 << 10

# The space that is left for the integer buffers, which the state adds later.
_MARGIN_BYTES = 32 << 10
# The key of the record. Those of the other records are strings.
_KEY = ("variables", 1)

Kind = Literal[
    "integer",
    "real",
    "label",  # A boolean, a string or None.
    "temporary",  # A variable that a loop assigns first, and that the code after the loop does not read.
    "collection",  # A container that changes in place.
    "weights",  # A copy of the weights that the program may need after the loop.
    "generator",  # The saved value is its state.
    "items",  # A container whose tensors or arrays change in place.
    "module",  # The saved value is a dict of its tensors.
    "object",
]


class Entry(NamedTuple):
    """The last change of a variable. Checkpoints hold the fields in this order."""

    # The prefix of the variable's namespace, and its key there.
    prefix: str
    key: str | int
    kind: Kind
    # The encoded value before the loop, or `UNASSIGNED` or `SOME_OBJECT`.
    initial: bytes
    # Empty if the value cannot be saved.
    value: bytes
    time: int
    # A hash of the steps of all changes. Variables that have always changed together have the same one.
    history: int
    # The number of steps with a change if these were consecutive, and otherwise 0.
    streak: int
    # Whether the variable still holds its initial object.
    is_in_place: bool
    # Whether the inner loop changes the variable, so that each rank has its own value.
    is_per_rank: bool

    def before_first_change(self) -> "Entry":
        """Return an entry with the initial value. It has no value if that was not recorded."""
        return self._replace(value=b"" if self.initial == SOME_OBJECT else self.initial)

    def encode(self) -> bytes:
        return pickle.dumps(tuple(self), protocol=4)

    @staticmethod
    def decode(data: bytes) -> "Entry":
        return Entry(*loads(data))


class SavedVariables:
    """The encoded entries of all phases. A key is the number of a phase, a space and the name of a variable.

    ``_checks.own_data`` has a small record of its own among them, whose key does not begin with a number.
    """

    def __init__(self) -> None:
        # The number of completed steps. It stays 0 in a state that has no variables.
        self.step = 0
        # The entries of this process, and those that the first rank has announced.
        self.own: dict[str, bytes] = {}
        self.of_first: dict[str, bytes] = {}
        # Runs when the entries were replaced by those of another step.
        self.on_load: Callable[[], None] = lambda: None
        self._committed: dict[str, bytes] = {}

    def commit(self, step: int) -> None:
        """Make the entries part of the state. A restart repeats the changes of a step that is not complete."""
        self.step = step
        self._committed = self.own.copy()

    def collect(self, free_bytes: int) -> list[bytes]:
        """Return the records of the appendix. If space is short, large values count as lost."""
        if not self.step:
            return []
        own = self._committed
        of_first = {key: data for key, data in self.of_first.items() if data != own.get(key)} if self.of_first else {}
        record = pickle.dumps((_KEY, (self.step, own, of_first)), protocol=4)
        if len(record) + _MARGIN_BYTES > free_bytes:
            record = pickle.dumps((_KEY, (self.step, _shrink(own), _shrink(of_first))), protocol=4)
        return [record] if len(record) + SMALL_BYTES <= free_bytes else []

    def load(self, records: Mapping[Any, Any]) -> None:
        """Take the entries from the decoded records. A process that is already at their step keeps its own."""
        step, own, of_first = records.get(_KEY, (0, {}, {}))
        if step != self.step:
            self.own = own
            self.of_first = of_first
            self.commit(step)
            self.on_load()


def entries_of_phase(encoded: Mapping[str, bytes], phase: int) -> dict[str, Entry]:
    """Decode the entries of one phase, and return them by the names of their variables."""
    start = key_of(phase, name="")
    return {key.removeprefix(start): Entry.decode(data) for key, data in encoded.items() if key.startswith(start)}


def end_of(step: int) -> int:
    """Return the time of the update that completes ``step`` steps."""
    return NUM_PARTS * step - 1


def key_of(phase: int, name: str) -> str:
    return f"{phase} {name}"


def is_flat(value: Any) -> bool:
    """Return whether a value is a scalar, or a built-in container of scalars."""
    if type(value) is dict:
        return SCALARS.issuperset(map(type, (*value, *value.values())))
    return SCALARS.issuperset(map(type, value)) if type(value) in (list, tuple, deque) else type(value) in SCALARS


def encode_value(value: Any) -> bytes:
    """Serialize the value of a variable, or raise an error. The values of most steps take the first two paths."""
    if type(value) in SCALARS or is_flat(value):
        return pickle.dumps((value, []), protocol=4)
    if type(value) is Tensor and value.dim() == 0 and not value.is_complex():
        dtype = str(value.dtype).removeprefix("torch.")
        return pickle.dumps((value.item(), [is_on_device(value.device)], dtype), protocol=4)
    return dumps_loadable((value, placement_of(value)))


def decode_value(data: bytes, device: torch.device) -> Any:
    """Undo :func:`encode_value`. The tensors that were on a device are placed on ``device``."""
    value, placement, *dtype = loads(data)
    if dtype:
        # A tensor without dimensions is stored as a number.
        value = torch.tensor(value, dtype=getattr(torch, dtype[0]), device="cpu")
    return place(value, placement, device)


def _shrink(encoded: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the entries without their large values."""
    large = {key: Entry.decode(data) for key, data in encoded.items() if len(data) > SMALL_BYTES}
    return {**encoded, **{key: entry._replace(value=b"").encode() for key, entry in large.items()}}
