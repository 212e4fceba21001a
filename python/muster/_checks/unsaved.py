"""Names what a loop changes in the run's objects and data, unless the run saves it."""

import zlib
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from types import FunctionType

from muster._checks.warnings import Warnings
from muster._scan.exclusions import Scope
from muster._scan.findings import Findings, Problem
from muster._scan.graph import Kind, kind_of, set_field
from muster._scan.owners import CONTENTS, Attribute, data_owners, root_owner
from muster._scan.scanner import Scanner
from muster._scan.variables import Variable
from muster._serialize import dumps, state_dict_of
from muster._state.state import State

_MAX_TESTED_ITEMS = 16

_CHANGED = "changed, but {is} not saved or shared between ranks"
_REMEDY = "use a persistent buffer or run.state, or set {them} from run.step in every step"
_DIFFERS = Problem("{has} another value on the first rank", "change {them} in the same way on every rank")
_OF_DATA = Problem(
    _CHANGED,
    "compute {them} in a method set_epoch(epoch) of the dataset, which Muster calls on every rank and after a restart,"
    " or set {them} from step.epoch in every step",
)
_OF_OPTIMIZER = Problem(_CHANGED, "keep {them} in the optimizer's state or param_groups")


class UnsavedState:
    """Scans the parts of a run and ``data``. A trainer's adapter tracks all but the optimizers itself."""

    def __init__(self, state: State, data: Sequence[object], warnings: Warnings) -> None:
        self._state = state
        self._warnings = warnings
        parts = [*state.modules, *state.optimizers, *state.others]
        scope = Scope.of_parts([*parts, state.values])
        if state.tracks_attributes:
            parts = list(state.optimizers)
            data = ()
        owners = [root_owner(part, scope) for part in parts if kind_of(part) is not Kind.SKIPPED]
        model_name = owners[0].name if owners else None
        owners += data_owners(data, scope, model_name)
        self._scanner = Scanner(owners, scope)
        self.findings = Findings(self._scanner, lambda topic, text: warnings.warn(topic, text, kind="unknowable"))

    def begin_epoch(self) -> None:
        """Disregard the effects of ``set_epoch``, which a restart repeats."""
        for attribute in self._scanner.scan_data(all_owners=True):
            self._scanner.accept(attribute)

    def add_differing(self, variables: Iterable[Variable]) -> None:
        """Name saved attributes that differ between ranks in the next warning."""
        for variable in variables:
            for owner in self._scanner.owners.values():
                if owner.value is variable.namespace.owner:
                    self.findings.add((owner.name, variable.key), _DIFFERS)

    def end_step(self, saved: Container[tuple[int, str]]) -> None:
        """Warn about the attributes that have changed. ``saved`` has those to leave out, with their owner's ``id``."""
        scanner = self._scanner
        changed = scanner.scan(is_full=self._state.scans.is_full)
        for attribute in changed:
            name, key = attribute
            if (id(scanner.owners[name].value), key) in saved or scanner.is_harmless(attribute):
                continue
            scanner.exclude(attribute)
            if not self._is_restored(attribute):
                self.findings.add(attribute, self._problem(attribute))
        self.findings.report()
        for name in self._state.extra_states.lost:
            self._warnings.warn(
                f"extra state of {name}",
                f"the result of {name}.get_extra_state() is not saved, because it changes in the inner loop, is too"
                " large or cannot be serialized; change it after optimizer.step(), or pass a larger reserve_bytes",
                kind="unknowable",
            )

    def _is_restored(self, attribute: Attribute) -> bool:
        value = self._scanner.get(attribute)
        # An optimizer may hand its state to those that it combines.
        if any(value is optimizer.state for optimizer in self._state.optimizers):
            return True
        return self._scanner.is_seeded(attribute) or self._is_in_state_dict(attribute)

    def _problem(self, attribute: Attribute) -> Problem:
        root = self._scanner.root_of(attribute)
        if any(root is optimizer for optimizer in self._state.optimizers):
            return _OF_OPTIMIZER
        if self._scanner.owners[attribute[0]].is_data and "unsaved" not in self._warnings.advice:
            return _OF_DATA
        return Problem(_CHANGED, self._warnings.advice.get("unsaved", _REMEDY))

    def _is_in_state_dict(self, attribute: Attribute) -> bool:
        """Return whether the ``state_dict`` of a part depends on an attribute, by calling it with another value."""
        name, key = attribute
        owner = self._scanner.owners[name]
        has_state_dicts = bool(self._state.others or self._state.extra_states.is_used)
        if self._state.tracks_attributes or not has_state_dicts or type(owner.value) is FunctionType:
            return False
        if key == CONTENTS:
            return owner.parent is not None and self._is_in_state_dict(owner.parent)
        value = self._scanner.get(attribute)
        expected = self._digest_state_dicts()
        substitutes: list[object] = [_Placeholder()]
        if type(value) is dict and 0 < len(value) <= _MAX_TESTED_ITEMS:
            # A `state_dict` may pick some of the items.
            substitutes = [{**value, item: _Placeholder()} for item in value]
        try:
            for substitute in substitutes:
                set_field(owner.value, key, substitute)
                # An error shows that the method has used the placeholder.
                with suppress(Exception):
                    if self._digest_state_dicts() == expected:
                        return False
            return True
        finally:
            set_field(owner.value, key, value)

    def _digest_state_dicts(self) -> int:
        state_dicts = [state_dict_of(part) for part in self._state.others]
        return zlib.crc32(dumps([state_dicts, self._state.extra_states.values()]))


class _Placeholder:
    """A value that can be neither used nor serialized."""

    def __bool__(self) -> bool:
        raise TypeError("this is a placeholder")
