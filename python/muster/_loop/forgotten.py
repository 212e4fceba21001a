"""``ForgottenState``: refuses the variables that training needs, but that cannot be saved. See ADR 89."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from muster._checks.averages import AverageCheck, tensors_in
from muster._checks.warnings import Warnings, with_restart
from muster._internals import pytorch
from muster._loop.variable_changes import VariableChanges
from muster._scan.graph import walk
from muster._scan.influence import Trace
from muster._scan.variables import Accessor, Namespace, Role, Variable
from muster._state.optimizer_slots import parameters_of
from muster._state.state import State
from muster._state.variables import NUM_PARTS, Entry
from muster._tensors import traversal
from muster._tensors.memory import is_on_device

# Besides the steps of full scans, a variable is traced until it has changed this often, for at most this many steps.
_NUM_TRACED_CHANGES = 3
_MAX_TRACED_STEPS = 256

# The limits of the search in the run's parts.
_MAX_DEPTH = 4
_MAX_VISITED = 20_000

_PASS_IT = "pass it to muster.Run, in a module if it is a tensor or an array, and also as unfreeze if it is frozen"


class ForgottenState:
    """Measures what the changing variables of one phase are used for. A metric, a cache or a log is left alone."""

    def __init__(self, state: State, changes: VariableChanges, warnings: Warnings) -> None:
        self._state = state
        self._changes = changes
        self._warnings = warnings
        self._averages = AverageCheck([parameter for _, parameter in state.parameters])
        # The first step in which each variable was traced, and the numbers of its changes since then.
        self._traced_since: dict[str, int] = {}
        self._num_changes: Counter[str] = Counter()
        # The variables that cannot be saved, and that one or two updates have changed. A table may be built only once.
        self._changed_once: set[str] = set()
        self._changed_twice: dict[str, Variable] = {}
        # The variables that the code before the inner loop has changed.
        self._changed_early: set[str] = set()
        # The variables that the inner loop changes, and that influence the gradients of later micro-batches.
        self._carried: set[str] = set()
        # By optimizer, the parameters that are not the run's, with the versions of their gradients before the inner
        # loop. Those that get a gradient there then have their own versions recorded.
        self._foreign: dict[str, list[tuple[Tensor, object]]] = {}
        self._trained: dict[str, list[tuple[Tensor, int]]] = {}
        # The variables that have turned out to refer to a part of the run.
        self._aliases: set[str] = set()

    def before_inner_loop(self, changed: list[str]) -> None:
        self._changed_early.update(changed)
        if not self._state.scans.is_full:
            return
        saved = {*map(id, self._state.optimizers), *(id(parameter) for _, parameter in self._state.parameters)}
        for variable in self._variables():
            if issubclass(type(optimizer := variable.get()), Optimizer) and id(optimizer) not in saved:
                parameters = [each for each in parameters_of(optimizer) if id(each) not in saved]
                self._foreign[variable.name] = [(each, _gradient_version(each)) for each in parameters]

    @contextmanager
    def tracing(self, step: int, num_shards: int) -> Iterator[None]:
        """Enclose a micro-batch, and refuse a variable that influences its gradient, but would be lost."""
        inner = [each for name, each in self._changes.inner.items() if self._is_due(name, step)]
        updated = [each for name, each in self._changed_twice.items() if name not in self._changed_early]
        updated = [each for each in updated if self._is_due(each.name, step)]
        if not (inner or updated):
            yield
            return
        places = {place.name: variable.name for variable in updated if (place := _traced_place(variable))}
        trace = Trace()
        with trace.following([*inner, *filter(None, map(_traced_place, updated))], self._variables):
            yield
        if name := next((name for place, name in places.items() if place in trace.used), None):
            problem = f"{name} changes after the inner loop and influences the gradient, but is too large to be saved"
            self._refuse(f"{problem}, so a restart would reset it; {_PASS_IT}")
        for name in sorted(trace.carried - places.keys()):
            if num_shards > 1:
                self._refuse(
                    f"the inner loop changes {name}, which influences later gradients, so results would depend on the"
                    " shards that each rank computes, and on failures; make it a buffer of a module that you pass to"
                    " muster.Run, or update it after the inner loop, from step.sums or step.gathered. If it is a batch"
                    " that was read ahead, pass the data to run.steps instead"
                )
            self._carried.add(name)
            self._changes.saved_inner.add(name)

    def after_inner_loop(self, changed: list[str]) -> None:
        self._num_changes.update(name for name in changed if name in self._traced_since)
        for name, parameters in self._foreign.items():
            trained = [each for each, gradient in parameters if _gradient_version(each) != gradient]
            self._trained[name] = [(each, pytorch.tensor_version(each)) for each in trained if each.grad is not None]
        self._foreign = {}

    def end_step(self, step: int, changed: list[str]) -> None:
        """Check the update that completes ``step`` steps, given the variables that it has changed."""
        entries = self._changes.entries
        variables = self._changes.watch.variables
        trained = self._trained
        self._trained = {}
        for name, versions in trained.items():
            if any(pytorch.tensor_version(parameter) != version for parameter, version in versions):
                self._refuse(
                    f"{name} trains parameters that were not passed to muster.Run, so they are neither saved nor"
                    " shared between ranks; pass their module and that optimizer"
                )
        for name in changed:
            if self._is_lost(name, entries[name]):
                if name in self._traced_since:
                    self._num_changes[name] += 1
                if name in self._changed_once:
                    self._changed_twice[name] = variables[name]
                elif self._is_in_part(variables[name].get()):
                    self._aliases.add(name)
                self._changed_once.add(name)
        for name in self._averages.end_step(self._possible_averages(step)):
            if self._is_in_part(variables[name].get()):
                continue
            problem = f"{name} is a moving average of the weights, but is not saved, so a restart would reset it"
            self._refuse(f"{problem}; {_PASS_IT}")
        for name in self._carried - self._changed_early:
            entry = entries.get(name)
            if entry and not entry.value:
                problem = f"the inner loop changes {name}, which influences later gradients, but cannot be saved"
                self._refuse(f"{problem}; make it a buffer of a module that you pass to muster.Run")

    def _refuse(self, message: str) -> None:
        self._warnings.refuse("unsaved-variable", with_restart(message))

    def _is_due(self, name: str, step: int) -> bool:
        """Return whether to trace a variable in this step."""
        if "unsaved-variable" in self._warnings.topics or name in self._carried:
            return False
        is_recent = step < self._traced_since.setdefault(name, step) + _MAX_TRACED_STEPS
        return self._state.scans.is_full or (is_recent and self._num_changes[name] < _NUM_TRACED_CHANGES)

    def _is_lost(self, name: str, entry: Entry) -> bool:
        variable = self._changes.watch.variables.get(name)
        is_own = variable is not None and variable.namespace.role is Role.SCRIPT
        return is_own and not (entry.value or entry.is_per_rank or name in self._aliases)

    def _is_in_part(self, value: object) -> bool:
        """Return whether a value belongs to an object that the run saves, as the module of an average does."""
        state = self._state
        wanted = {id(value), *map(id, tensors_in(value)[-1:])}
        parts = [*state.others, state.values, *(optimizer.state for optimizer in state.optimizers)]
        found = islice(walk([("", part) for part in parts], max_depth=_MAX_DEPTH), _MAX_VISITED)
        return any(id(each) in wanted for _, each in found)

    def _possible_averages(self, step: int) -> Iterator[tuple[str, Any, bool]]:
        """Yield the name and the value of each unsaved variable, and whether this step may have changed it."""
        entries = self._changes.entries
        variables = self._changes.watch.variables
        for name, entry in entries.items():
            if self._is_lost(name, entry):
                yield name, variables[name].get(), entry.time // NUM_PARTS == step - 1
        # On a device, a change through `.data` goes unnoticed.
        if self._state.computes_on_device and self._state.scans.is_full:
            for variable in self._variables():
                value = variable.get()
                if variable.name in variables and variable.name not in entries and self._is_copy_on_device(value):
                    yield variable.name, value, True

    def _is_copy_on_device(self, value: Any) -> bool:
        last = next(reversed(tensors_in(value)), None)
        if not (isinstance(last, Tensor) and is_on_device(last.device)):
            return False
        # Each comparison waits for the device.
        return self._changes.weights.describe(value).is_copy

    def _variables(self) -> list[Variable]:
        namespaces = [each for each in self._changes.watch.namespaces.values() if each.role is Role.SCRIPT]
        return [variable for namespace in namespaces for variable in namespace.variables()]


def _gradient_version(parameter: Tensor) -> object:
    gradient = parameter.grad
    return None if gradient is None else (id(gradient), pytorch.tensor_version(gradient))


def _traced_place(variable: Variable) -> Variable | None:
    """Return the place of the value to follow. That of a module is its last parameter."""
    value = variable.get()
    if not issubclass(type(value), nn.Module):
        return variable
    for module in reversed(list(traversal.modules(value))):
        parameters = pytorch.own_parameters(module)
        if keys := [key for key, parameter in parameters.items() if parameter is not None]:
            accessor = Accessor(keys, partial(pytorch.own_parameters, module), parameters.__setitem__)
            return Variable(Namespace(f"{variable.name}.", accessor), keys[-1])
    return None
