"""Decides what a restart does about a variable whose value could not be saved. See ADR 79."""

from collections.abc import Mapping
from typing import Any, NamedTuple, NoReturn

from muster._plan import launch_plan
from muster._state.variables import UNASSIGNED, Entry
from muster._warnings import Refusal, require_allowed, warn

_ADVICE = "keep it in run.state, or pass a copy of a model to muster.Run"


class Recovery(NamedTuple):
    # The numbers that must start over too, because they describe the lost value.
    resets: tuple[str, ...] = ()
    # Whether the program must assign the variable again before it may use it.
    is_guarded: bool = False


def stops_restart(entry: Entry) -> bool:
    """Return whether the lost value is known to be training state, as ``best_state`` is with ``best_loss``."""
    return entry.is_lost and entry.is_copy and bool(entry.partners) and entry.initial != UNASSIGNED


def describe_risk(name: str, entry: Entry) -> str:
    """Return the warning for a variable that :func:`stops_restart`."""
    return (
        f"{name} is a copy of the weights that changes together with {', '.join(entry.partners)}, but cannot be saved,"
        f" so the job will stop if a process restarts or joins; {_ADVICE}"
    )


def recover(name: str, entry: Entry, numbers: Mapping[str, object], is_attribute: bool) -> Recovery:
    """Refuse, warn, or return what else to do. ``numbers`` has the restored values of the entry's partners."""
    step = (entry.time + 1) // 2
    together = f" together with {', '.join(numbers)}" if numbers else ""
    problem = f"{name} changed{together} in step {step}, but could not be saved"
    if stops_restart(entry) and numbers:
        message = f"{problem}, so this process lacks that copy of the weights; {_ADVICE}, and start over with --fresh"
        warn(require_allowed("lost-variable", message), kind="accepted")
        return Recovery(resets=tuple(numbers))
    if entry.initial == UNASSIGNED:
        # Most of these are temporaries.
        return Recovery(is_guarded=True)
    if not entry.is_in_place:
        # A cache is keyed by integers, and its length may change when other numbers do.
        integers = [partner for partner, value in numbers.items() if type(value) is int]
        is_keyed = len(integers) == len(numbers)
        if resets := [partner for partner in integers if is_keyed or numbers[partner] in entry.sizes]:
            names = ", ".join([name, *resets])
            warn(f"{problem}, so {names} start over; unless it is a cache, {_ADVICE}", kind="unknowable")
            return Recovery(resets=tuple(resets))
        # A value that was assigned only once may be one that each process creates on first use.
        is_state = entry.is_copy or (entry.is_repeated and bool(numbers))
        if is_state and not (is_attribute or entry.is_per_rank or "lost-variable" in launch_plan().allowed):
            return Recovery(is_guarded=True)
    if not entry.is_per_rank:
        warn(f"{problem}, so it starts over; if training or a saved model depends on it, {_ADVICE}", kind="unknowable")
    return Recovery()


class LostValue:
    """Stands in for a value that a restart has lost. Any use of it stops the program."""

    def __init__(self, name: str) -> None:
        self._name = name

    def _refuse(self, *_: object) -> NoReturn:
        raise Refusal(
            f"the program uses {self._name}, which could not be saved, and which it has not assigned since this process"
            f" restarted; {_ADVICE}"
        )

    def __getattr__(self, name: str) -> Any:
        # Tools that inspect all variables ask for special names.
        if name.startswith("__"):
            raise AttributeError(name)
        self._refuse()

    @classmethod
    def __torch_function__(cls, function: object, types: object, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        lost = (each for each in (*args, *(kwargs or {}).values()) if isinstance(each, LostValue))
        next(lost, LostValue("a variable"))._refuse()

    __bool__ = __len__ = __iter__ = __getitem__ = __setitem__ = __contains__ = __call__ = __array__ = _refuse
    __str__ = __format__ = __float__ = __int__ = __reduce_ex__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __rtruediv__ = _refuse

    def __repr__(self) -> str:
        return f"<{self._name}, which was lost in a restart; {_ADVICE}>"
