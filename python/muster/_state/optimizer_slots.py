"""Finds the tensors (slots) in an optimizer's state.

Most optimizers create their state lazily, so this module runs a trial step on a copy of the optimizer.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn, optim

from muster._plan import launch_plan
from muster._scan.graph import SCALARS
from muster._serialize import dumps, require_serializable
from muster._state.optimizer_copy import copy_optimizer
from muster._state.optimizer_modes import find_modes
from muster._state.optimizer_restart import changing_attributes, require_restartable
from muster._state.weights import set_gradient
from muster._tensors.memory import is_on_device, untouched_zeros
from muster._tensors.sparse import create_sparse
from muster._tensors.subclasses import Wrapper, flatten, wrapper_of

# These optimizers are elementwise, so the trial step can use tiny stand-ins for the real parameters.
ELEMENTWISE = (
    optim.Adadelta,
    optim.Adagrad,
    optim.Adam,
    optim.Adamax,
    optim.AdamW,
    optim.ASGD,
    optim.NAdam,
    optim.RAdam,
    optim.RMSprop,
    optim.Rprop,
    optim.SGD,
)


class Slot(NamedTuple):
    """A tensor that an optimizer keeps for a parameter, such as Adam's ``exp_avg``."""

    parameter: Tensor
    key: str
    device: torch.device
    shape: torch.Size
    dtype: torch.dtype
    # A number that is equal for the slots that refer to one tensor, such as a quantization map. Otherwise it is 0.
    shared: int


class StateLayout(NamedTuple):
    """The form that an optimizer's state has after a step."""

    slots: list[Slot]
    # The tensor subclasses, by the `id` of their parameter and by their key. Their inner tensors are the slots.
    wrappers: dict[int, dict[str, Wrapper]]
    # The serialized size of all other values, such as numbers and lists of tensors.
    other_bytes: int
    # The attributes that only the first step sets, such as ``is_initialized``. They are saved with the state.
    flags: Sequence[str] = ()


def find_layout(
    optimizer: optim.Optimizer, trained: Collection[int], added: Sequence[Tensor] = (), sparse: Collection[int] = ()
) -> StateLayout:
    """Return the layout for the parameters whose ``id`` is in ``trained``. ``added`` is treated as an extra group.

    The parameters whose ``id`` is in ``sparse`` get a sparse gradient.
    """
    is_tiny = type(optimizer) in (*ELEMENTWISE, optim.SparseAdam)
    name = type(optimizer).__name__
    parameters = [*parameters_of(optimizer), *added]
    proxies = _create_proxies(optimizer, parameters, trained, sparse, is_tiny)
    # Adagrad creates state for frozen parameters too, which never changes.
    parameters = [parameter for parameter in parameters if id(parameter) in trained]
    fetched: list[str] = []
    num_states = len(optimizer.state)
    with ExitStack() as stack:
        # This breaks a reference cycle, so that the memory of the trial is freed at once.
        stack.callback(proxies.clear)
        if not is_tiny:
            # The state may depend on a parameter's identity, as it does with the overrides of bitsandbytes.
            for parameter in dict.fromkeys(parameters):
                proxies[id(parameter)] = stack.enter_context(_using_values(parameter, proxies[id(parameter)]))
        stand_ins = dict(proxies)
        trial = copy_optimizer(optimizer, proxies, fetched)
        copied = vars(trial).keys() - set(fetched)
        try:
            if added:
                trial.add_param_group({"params": [proxies[id(parameter)] for parameter in added]})
            training_flags = find_modes(optimizer).get("train", {})
            for group in trial.param_groups:
                group.update(training_flags)
            # Call the class's method: a scheduler may have patched the instance's `step` with a wrapper that steps the
            # original optimizer.
            type(trial).step(trial)
        except Exception as error:
            raise TypeError(
                f"{name} cannot step on averaged gradients ({error}); use an optimizer that needs no closure, such as"
                " Adam"
            ) from error
        if len(optimizer.state) != num_states:
            raise TypeError(f"{name} cannot be copied, because it stores a function that refers to it; use a method")
        known = set(map(id, [*parameters_of(trial), *global_state(trial)]))
        if any(id(key) not in known for key in list(trial.state)[num_states:]):
            raise TypeError(f"{name}.state has keys that a restart could not restore; use parameters or strings")
        layout = _read_layout(trial, parameters, proxies, is_tiny)
        if is_tiny:
            return layout
        flags, unsaved = _classify_attributes(optimizer, trial, copied, fetched)
        if unsaved:
            require_restartable(optimizer, stand_ins, unsaved)
    return layout._replace(flags=flags)


def global_state(optimizer: optim.Optimizer) -> dict[Any, Any]:
    """Return the entries of an optimizer's state whose keys are strings instead of parameters."""
    state: dict[Any, Any] = optimizer.state
    return {key: state[key] for key in sorted(key for key in state if type(key) is str)}


def parameters_of(optimizer: optim.Optimizer) -> list[Tensor]:
    """Return the parameters of all groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _classify_attributes(
    optimizer: optim.Optimizer, trial: optim.Optimizer, copied: Collection[str], fetched: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Return the attributes that the state saves as flags, and those that steps change although they are not saved.

    ``trial`` has stepped once. ``copied`` are the attributes that ``deepcopy`` gave it, and ``fetched`` are the other
    ones that it has read.
    """
    used = {name: value for name, value in vars(trial).items() if name not in copied}
    initial = vars(optimizer)
    scalars = {name: value for name, value in used.items() if type(value) in SCALARS}
    changed = [name for name, value in scalars.items() if name not in initial or repr(initial[name]) != repr(value)]
    # A number that is never read, such as a duration, may differ between ranks.
    flags = [name for name in changed if name in fetched or type(scalars[name]) is bool]
    unsaved = changing_attributes(trial, fetched) if fetched else []
    flags = [name for name in flags if name not in unsaved]
    if len(scalars) < len(used):
        # A flag may stand for a cache in another attribute, which a restart has to fill again.
        return [], unsaved + [name for name in flags if name in initial]
    return flags, unsaved


def _read_layout(
    trial: optim.Optimizer, parameters: Sequence[Tensor], proxies: dict[int, Any], is_tiny: bool
) -> StateLayout:
    states = {parameter: trial.state[proxies[id(parameter)]] for parameter in parameters}
    num_uses = Counter(id(value) for state in states.values() for _, value in flatten(state))
    slots = []
    wrappers = {}
    others = []
    for parameter in parameters:
        state = states[parameter]
        if found := {key: wrapper for key, value in state.items() if (wrapper := wrapper_of(value))}:
            wrappers[id(parameter)] = found
        others.append({key: value for key, value in state.items() if not torch.is_tensor(value)})
        for key, value in sorted(flatten(state)):
            if torch.is_tensor(value) and value.is_sparse:
                raise TypeError(f"{type(trial).__name__} keeps the sparse tensor {key!r}, which cannot be saved")
            if torch.is_tensor(value):
                shape = parameter.shape if is_tiny and value.dim() else value.shape
                shared = id(value) if num_uses[id(value)] > 1 else 0
                slots.append(Slot(parameter, key, value.device, shape, value.dtype, shared))
    values = {**dict(enumerate(others)), **global_state(trial)}
    require_serializable(f"{type(trial).__name__}.state", values)
    return StateLayout(slots, wrappers, len(dumps(values)))


@contextmanager
def _using_values(parameter: Tensor, proxy: Tensor) -> Iterator[Tensor]:
    """Temporarily give a parameter the values and the gradient of its stand-in."""
    data = parameter.data
    gradient = parameter.grad
    requires_grad = parameter.requires_grad
    try:
        parameter.data = proxy.data
        parameter.requires_grad_().grad = proxy.grad
        yield parameter
    finally:
        parameter.grad = None
        parameter.data = data
        parameter.requires_grad_(requires_grad)
        if gradient is not None:
            set_gradient(parameter, gradient)


def _create_proxies(
    optimizer: optim.Optimizer,
    parameters: Sequence[Tensor],
    trained: Collection[int],
    sparse: Collection[int],
    is_tiny: bool,
) -> dict[int, Any]:
    """Return the stand-ins for the parameters and their state in the copy, keyed by the ``id`` of the original.

    With ``is_tiny``, each has at most two elements.
    """
    proxies: dict[int, Any] = {}
    # Device memory is scarce, so parameters there share a stand-in if they have the same group and shape and no state.
    shared: dict[tuple[Any, ...], Tensor] = {}
    groups = {id(member): number for number, group in enumerate(optimizer.param_groups) for member in group["params"]}
    for parameter in parameters:
        is_trained = id(parameter) in trained
        state = optimizer.state.get(parameter, {})
        key: tuple[Any, ...] = (id(parameter),)
        is_sparse = id(parameter) in sparse
        if is_on_device(parameter.device) and not (is_tiny or state or is_sparse):
            key = (groups.get(id(parameter)), is_trained, parameter.device, parameter.shape, _trial_dtype(parameter))
        if key not in shared:
            shared[key] = _create_proxy(parameter, is_trained, is_tiny, is_sparse)
        proxy = proxies[id(parameter)] = shared[key]
        if is_tiny and parameter.dim():
            # Any state that the parameter already has must shrink with it.
            for value in state.values():
                if torch.is_tensor(value) and value.shape == parameter.shape:
                    proxies[id(value)] = value.new_zeros(proxy.shape)
    return proxies


def _create_proxy(parameter: Tensor, is_trained: bool, is_tiny: bool, is_sparse: bool = False) -> Tensor:
    """Return a parameter for the trial. A trainable one has a gradient."""
    shape = (2,) if is_tiny and parameter.dim() else parameter.shape
    if not is_trained:
        # Pages that are never written take no memory.
        return nn.Parameter(torch.empty(shape, dtype=parameter.dtype, device=parameter.device), requires_grad=False)
    if is_tiny:
        proxy = nn.Parameter(torch.ones(shape, dtype=_trial_dtype(parameter), device=parameter.device))
    elif is_sparse and not is_on_device(parameter.device):
        proxy = nn.Parameter(untouched_zeros(shape, _trial_dtype(parameter)))
    else:
        proxy = nn.Parameter(parameter.data.to(_trial_dtype(parameter), copy=True))
    if is_sparse:
        first_row = torch.zeros(1, 1, dtype=torch.int64, device=proxy.device)
        proxy.grad = create_sparse(first_row, torch.zeros_like(proxy.data[:1]), shape)
    else:
        proxy.grad = torch.zeros_like(proxy)
    return proxy


def _trial_dtype(parameter: Tensor) -> torch.dtype:
    return torch.float32 if launch_plan().has_master_weights else parameter.dtype
