"""Training state, stored in memory that survives a crash of this process.

The memory holds every tensor that training changes, followed by the Python objects of optimizers, schedulers and the
user (see ``_extra``).
"""

import copy
import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from muster import _settings
from muster._buffers import Buffers
from muster._export import describe_weights
from muster._extra import Extra
from muster._serialize import dumps, loads


@runtime_checkable
class Stateful(Protocol):
    """An object whose state can be saved and loaded, such as a learning rate scheduler."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> Any: ...


class State:
    """The training state and its memory layout. ``tensors`` lists all names and shapes, model tensors first."""

    def __init__(self, parts: Sequence[Any], reserve_bytes: int = 0) -> None:
        self._reserve_bytes = reserve_bytes
        self.modules = [part for part in parts if isinstance(part, nn.Module)]
        self.optimizers = [part for part in parts if isinstance(part, Optimizer)]
        known = (*self.modules, *self.optimizers)
        self.others = [part for part in parts if all(part is not other for other in known)]
        for part in self.others:
            if not isinstance(part, Stateful):
                raise TypeError(
                    f"{type(part).__name__} has no state_dict: pass models, optimizers and schedulers to muster.Run"
                )
        if not self.modules or not self.optimizers:
            raise TypeError("muster.Run needs a model and its optimizer: muster.Run(model, optimizer)")
        device = next(
            (parameter.device for module in self.modules for parameter in module.parameters()), torch.device("cpu")
        )
        scalers = [part for part in self.others if _is_enabled_grad_scaler(part)]
        self.has_grad_scaler = bool(scalers)
        for scaler in scalers:
            # The scale is created lazily, but a rank may run an update before it sees a loss.
            scaler.scale(torch.zeros((), device=device))
        named = self._named([[*module.named_parameters(), *module.named_buffers()] for module in self.modules])
        # A tensor shared between models is stored once, under its first name.
        unique: dict[int, tuple[str, Any]] = {}
        for name, tensor in named:
            unique.setdefault(id(tensor), (name, tensor))
        named = list(unique.values())
        self.parameters = [
            (name, tensor) for name, tensor in named if isinstance(tensor, nn.Parameter) and tensor.requires_grad
        ]
        self._frozen = [
            (name, tensor) for name, tensor in named if isinstance(tensor, nn.Parameter) and not tensor.requires_grad
        ]
        self.submodules = self._named([[*module.named_modules()] for module in self.modules])
        buffers = [(name, tensor) for name, tensor in named if not isinstance(tensor, nn.Parameter)]
        self.buffers = Buffers(buffers, [module for _, module in self.submodules])
        self._members = self._member_ids()
        for name, tensor in self.parameters:
            if tensor.dtype != torch.float32:
                raise TypeError(
                    f"{name} is {tensor.dtype}; muster.Run requires torch.float32 parameters: call model.float()"
                    " first, and use torch.autocast for mixed precision"
                )
            if tensor.device.type not in ("cpu", "cuda"):
                raise TypeError(f"{name} is on {tensor.device}; muster.Run supports only CPU and CUDA devices")
        if any(is_on_device(parameter.device) for _, parameter in self.parameters):
            # Some GPU reductions are nondeterministic by default.
            torch.use_deterministic_algorithms(True)
            torch.backends.cudnn.benchmark = False
        self._slots = [
            (optimizer, parameter, key, tensor.device, tensor.shape, tensor.dtype, f"optimizer.{number}.{name}.{key}")
            for number, optimizer in enumerate(self.optimizers)
            for parameter, name, key, tensor in self._state_tensors(optimizer)
        ]
        self._groups = self._group_parameter_ids()
        self._slot_keys = {(id(optimizer), id(parameter), key) for optimizer, parameter, key, *_ in self._slots}
        # The settings that determine which samples each step reads.
        self.order: dict[str, int] = {}
        # The position in the data, and a function that describes it for the ledger. See `_phases`.
        self.position: dict[str, Any] = {}
        self.describe_order: Callable[[], bytes] = bytes
        # The user's own values.
        self.values: dict[str, Any] = {}
        # Metric means from the last step and the last evaluation.
        self.means: dict[str, float] = {}
        self.evaluation: dict[str, float] = {}
        # A checksum of the extra state that the program can change, which must match across ranks.
        self.checksum = 0
        # Messages about settings that differ from those of the loaded state.
        self.notices: list[str] = []
        self._schedulers = [part for part in self.others if hasattr(part, "optimizer")]
        self.plan_layout()

    def plan_layout(self) -> None:
        """Record the initial settings, and size the memory. Call this again if the parts or values have changed."""
        self._settings = [_settings.record(part) for part in (*self.optimizers, *self._schedulers)]
        self._serialized_settings = dumps(self._settings)
        self._initial_keys = list(self.values)
        self._was_trainable = [parameter.requires_grad for _, parameter in self.parameters]
        # Fail now, not at the first restart, if a value cannot be loaded.
        loads(dumps(self.values))
        self._value_types = {key: type(value) for key, value in self.values.items()}
        description = describe_weights([*self.parameters, *self.buffers.named], self.weights())
        self._extra = Extra(len(self._serialize({})), description, self._reserve_bytes)
        model = [(name, list(tensor.shape)) for name, tensor in [*self.parameters, *self.buffers.named]]
        optimizer_state = [(name, [_num_values(shape, dtype)]) for *_, shape, dtype, name in self._slots]
        self.tensors = [*model, *optimizer_state, ("rest", [self._extra.num_values])]
        self.num_model_tensors = len(model)
        self.num_elements = sum(math.prod(shape) for _, shape in model)
        self.length = sum(math.prod(shape) for _, shape in self.tensors)

    def weights(self) -> dict[str, Any]:
        """Return the merged ``state_dict`` of all modules, with the same tensor names as in the state."""
        return dict(self._named([[*module.state_dict().items()] for module in self.modules]))

    def _named(self, per_module: list[list[tuple[str, Any]]]) -> list[tuple[str, Any]]:
        """Flatten the named tensors of all modules, prefixing names with the module index if there are several."""
        return [
            # Strip the prefix that torch.compile adds.
            ((f"{number}." if len(per_module) > 1 else "") + name.replace("_orig_mod.", ""), value)
            for number, pairs in enumerate(per_module)
            for name, value in pairs
        ]

    def _state_tensors(self, optimizer: Optimizer) -> Iterator[tuple[Tensor, str, str, Tensor]]:
        """Yield an optimizer's state tensors. Most optimizers create them lazily, so this steps a copy to find them."""
        names = {id(parameter): name for name, parameter in self.parameters}
        trial = copy.deepcopy(optimizer)
        pairs = [
            (original, clone)
            for group, copied in zip(optimizer.param_groups, trial.param_groups, strict=True)
            for original, clone in zip(group["params"], copied["params"], strict=True)
        ]
        for original, clone in pairs:
            if id(original) not in names and original.requires_grad:
                raise TypeError("an optimizer has a parameter that is not in any model passed to muster.Run")
            clone.grad = torch.zeros_like(clone) if original.requires_grad else None
        try:
            # Call the class's method: a scheduler may have patched the instance's `step` with a
            # wrapper that steps the original optimizer.
            type(trial).step(trial)
        except Exception as error:
            raise TypeError(
                f"{type(optimizer).__name__} cannot step on averaged gradients ({error}); use an optimizer that"
                " needs neither a closure nor sparse gradients, such as Adam"
            ) from error
        for original, clone in pairs:
            for key, value in sorted(trial.state[clone].items()):
                # Adagrad creates state for frozen parameters too, which never changes.
                if torch.is_tensor(value) and id(original) in names:
                    yield original, names[id(original)], key, value

    def attach(self, memory: Tensor, has_state: bool) -> None:
        """Move the state into ``memory``, or load it from there if ``has_state`` is true."""
        chunks = memory.split_with_sizes([math.prod(shape) for _, shape in self.tensors])
        model, optimizer_state = chunks[: self.num_model_tensors], chunks[self.num_model_tensors : -1]
        self._extra.attach(chunks[-1])
        self._parameter_views: list[Any] = [
            chunk.view(parameter.shape)
            for chunk, (_, parameter) in zip(model[: len(self.parameters)], self.parameters, strict=True)
        ]
        self._buffer_views = [
            chunk.view(buffer.shape)
            for chunk, (_, buffer) in zip(model[len(self.parameters) :], self.buffers.named, strict=True)
        ]
        for view, (_, weight) in zip(self._parameter_views, self.parameters, strict=True):
            if not has_state:
                view.copy_(weight.data)
            if not is_on_device(weight.device):
                weight.data = view
        self._probes = [_probe(parameter).clone() for _, parameter in self._frozen]
        # Optimizer state tensors keep their own dtype.
        self._optimizer_views = [
            chunk.view(dtype)[: math.prod(shape)].view(shape)
            for chunk, (*_, shape, dtype, _) in zip(optimizer_state, self._slots, strict=True)
        ]
        if has_state:
            self.load()
        else:
            self._extra.reset()
            self.save()

    def save(self) -> None:
        """Copy the state that the last step left outside the memory into it."""
        self._check()
        for view, (name, weight) in zip(self._parameter_views, self.parameters, strict=True):
            if weight.shape != view.shape:
                raise RuntimeError(
                    f"{name} changed shape from {list(view.shape)} to {list(weight.shape)};"
                    " parameter shapes must not change after muster.Run is created"
                )
            if is_on_device(weight.device):
                view.copy_(weight.data)
            elif weight.data_ptr() != view.data_ptr():
                view.copy_(weight.data)
                weight.data = view
        exact_buffers = self.buffers.save(self._buffer_views)
        for view, (optimizer, parameter, key, *_) in zip(self._optimizer_views, self._slots, strict=True):
            value = optimizer.state.get(parameter, {}).get(key)
            if value is not None and value is not view:
                view.copy_(value)
                if not is_on_device(value.device):
                    optimizer.state[parameter][key] = view
        extra = self._serialize(exact_buffers)
        self.checksum = zlib.crc32(extra)
        self._extra.write(extra + dumps((self.means, self.evaluation)), self.describe_order())

    def detach(self) -> None:
        """Move all tensors out of the memory, so that changes after the last step do not affect the saved state."""
        for _, weight in self.parameters:
            weight.data = weight.data.clone()
        for optimizer, parameter, key, *_ in self._slots:
            optimizer_state = optimizer.state.get(parameter, {})
            if key in optimizer_state:
                optimizer_state[key] = optimizer_state[key].clone()

    def versions(self) -> list[Any]:
        """Return values that change whenever a parameter or ``values`` is modified, or a scheduler steps."""
        counters = [parameter._version for _, parameter in self.parameters] + [
            getattr(part, "last_epoch", 0) for part in self.others
        ]
        return [*counters, self.values and dumps(self.values)]

    def probe_parameters(self) -> list[bytes]:
        """Return a few elements of each parameter, which reveal changes through ``.data`` that ``versions`` misses."""
        return [dumps(_probe(parameter)) for _, parameter in self.parameters]

    def _member_ids(self) -> list[tuple[int, str, int]]:
        """Return the module index, name and identity of each parameter and submodule. Buffers may be reassigned."""
        return [
            (index, key, 0 if members is module._buffers else id(value))
            for index, (_, module) in enumerate(self.submodules)
            for members in (module._parameters, module._modules, module._buffers)
            for key, value in members.items()
            if value is not None and key not in module._non_persistent_buffers_set and not _is_stateless(value)
        ]

    def _group_parameter_ids(self) -> list[list[list[int]]]:
        return [
            [[id(parameter) for parameter in group["params"]] for group in opt.param_groups] for opt in self.optimizers
        ]

    def _check(self) -> None:
        """Raise an error on changes that would be lost in a crash or make the ranks diverge."""
        advice = "add it to the optimizer before creating muster.Run, and use a learning rate of 0 to freeze it"
        for (name, parameter), probe in zip(self._frozen, self._probes, strict=True):
            if parameter.requires_grad and any(id(parameter) in group for groups in self._groups for group in groups):
                raise RuntimeError(f"{name} was frozen when muster.Run was created, but is now trainable; {advice}")
            if not torch.equal(_probe(parameter), probe):
                raise RuntimeError(
                    f"{name} is frozen but has changed; frozen parameters are not saved, so a crash would lose the"
                    " change; leave requires_grad on, and do not pass it to an optimizer"
                )
        if self._group_parameter_ids() != self._groups:
            raise RuntimeError(f"a parameter was added to an optimizer after muster.Run was created; {advice}")
        members = self._member_ids()
        if members != self._members and (changed := set(members) ^ set(self._members)):
            index, key, _ = min(changed)
            raise RuntimeError(
                f"{f'{self.submodules[index][0]}.{key}'.lstrip('.')} was added, replaced or removed after muster.Run"
                " was created, so a crash would lose the change; build the whole model first, and change parameters"
                " in place"
            )
        for key, value in self.values.items():
            if self._value_types.get(key) is not type(value):
                loads(dumps(value))
                self._value_types[key] = type(value)
        for optimizer in self.optimizers:
            for parameter, values in optimizer.state.items():
                for key, value in values.items():
                    is_unknown = (id(optimizer), id(parameter), key) not in self._slot_keys
                    if is_unknown and parameter.requires_grad and torch.is_tensor(value):
                        raise RuntimeError(
                            f"{type(optimizer).__name__} added {key!r} to its state after its first step, so a crash"
                            " would lose it; make the optimizer create all of its state in the first step"
                        )

    def load(self) -> None:
        """Load the state from the memory."""
        for view, (_, weight) in zip(self._parameter_views, self.parameters, strict=True):
            if is_on_device(weight.device):
                weight.data.copy_(view)
        saved, (self.means, self.evaluation) = self._extra.read()
        self.buffers.load(self._buffer_views, saved["buffers"])
        order: dict[str, int] = saved["order"]
        for name, number in self.order.items():
            if order.get(name, number) != number:
                raise RuntimeError(
                    f"this run started with {name} {order[name]}, but the value is now {number}, so steps would read"
                    " different samples; change it back, or start over with --fresh"
                )
        self.position.clear()
        self.position.update(saved.get("position", {}))
        for optimizer in self.optimizers:
            # The loaded state may be older and have fewer entries. Do not keep any from this
            # process.
            optimizer.state.clear()
        for view, (optimizer, parameter, key, device, *_), is_present in zip(
            self._optimizer_views, self._slots, saved["has_state"], strict=True
        ):
            if is_present:
                optimizer.state[parameter][key] = view.to(device, copy=True) if is_on_device(device) else view
        rescheduled = self._apply_changed_settings(saved)
        parameters = [parameter for _, parameter in self.parameters]
        for optimizer, groups, state in zip(self.optimizers, saved["groups"], saved["optimizer_state"], strict=True):
            for group, settings in zip(optimizer.param_groups, groups, strict=True):
                group.update(settings)
            for number, values in state.items():
                optimizer.state[parameters[number]].update(values)
        for other, state in zip(self.others, saved["others"], strict=True):
            other.load_state_dict(state)
        for scheduler in rescheduled:
            _settings.recompute_rates(
                scheduler, sum(other.optimizer is scheduler.optimizer for other in self._schedulers)
            )
        toggled = set(saved["toggled"])
        for number, (parameter, was_trainable) in enumerate(zip(parameters, self._was_trainable, strict=True)):
            parameter.requires_grad_(was_trainable != (number in toggled))
        # Keys that the program has gained since keep their initial values.
        for key in saved["deleted_keys"]:
            self.values.pop(key, None)
        gained = {key: value for key, value in self.values.items() if key not in saved["values"]}
        self.values.clear()
        self.values.update({**saved["values"], **gained})
        self._extra.reset()
        self.save()

    def _apply_changed_settings(self, saved: dict[str, Any]) -> list[Any]:
        """Update ``saved`` with the hyperparameters that differ from those that the run started with.

        Returns the schedulers whose settings have changed.
        """
        num_groups = [len(optimizer.param_groups) for optimizer in self.optimizers]
        if len(saved["others"]) != len(self.others) or [len(groups) for groups in saved["groups"]] != num_groups:
            raise RuntimeError(
                "this run started with other schedulers, parameter groups or stateful objects; pass the same ones to"
                " muster.Run, or start over with --fresh"
            )
        if saved["settings"] is None:
            for groups, now in zip(saved["groups"], self._settings, strict=False):
                advice = (
                    "the checkpoint is from an older version of Muster, so its value applies; use --fresh to change it"
                )
                self.notices += [f"{change}: {advice}" for change in _settings.ignored_changes(groups, now)]
            return []
        schedulers = [
            state for state, part in zip(saved["others"], self.others, strict=True) if hasattr(part, "optimizer")
        ]
        states, settings = [*saved["groups"], *schedulers], loads(saved["settings"])
        if _settings.progress(settings) != _settings.progress(self._settings):
            # The program has loaded a checkpoint of its own, so its values are not initial settings.
            self._serialized_settings = saved["settings"]
            return []
        parts = zip((*self.optimizers, *self._schedulers), states, settings, self._settings, strict=False)
        changes = [(part, _settings.apply_changes(*values)) for part, *values in parts]
        self.notices += [f"{change}, which applies from this step" for _, found in changes for change in found]
        return [part for part, found in changes if found and not isinstance(part, Optimizer)]

    def _serialize(self, exact_buffers: dict[int, Tensor]) -> bytes:
        """Serialize the state that has no tensor slot: learning rates, counters, scheduler state and user values."""
        # The order of an optimizer's own dicts depends on when each parameter first had a gradient.
        optimizer_state = [
            {
                number: numbers
                for number, (_, parameter) in enumerate(self.parameters)
                if (numbers := _without_tensors(optimizer.state.get(parameter, {})))
            }
            for optimizer in self.optimizers
        ]
        flags = zip(self.parameters, self._was_trainable, strict=True)
        fields = {
            "groups": [_settings.groups_of(optimizer) for optimizer in self.optimizers],
            "optimizer_state": optimizer_state,
            "others": [other.state_dict() for other in self.others],
            "has_state": [key in optimizer.state.get(parameter, {}) for optimizer, parameter, key, *_ in self._slots],
            "order": self.order,
            "buffers": exact_buffers,
            "toggled": [number for number, ((_, parameter), was) in enumerate(flags) if parameter.requires_grad != was],
            "values": self.values,
            "deleted_keys": [key for key in self._initial_keys if key not in self.values],
            "settings": self._serialized_settings,
        }
        if self.position:
            fields["position"] = dict(sorted(self.position.items()))
        return dumps(fields)


def is_on_device(device: torch.device) -> bool:
    """Return whether tensors on ``device`` (a GPU) must be copied to and from the memory, rather than live in it."""
    return device.type != "cpu"


def _is_stateless(member: Any) -> bool:
    """Return whether a member is a module without tensors or submodules, such as an activation function."""
    return isinstance(member, nn.Module) and not (member._parameters or member._buffers or member._modules)


def _num_values(shape: Sequence[int], dtype: torch.dtype) -> int:
    """Return the number of f32 values needed to store a tensor."""
    return -(-math.prod(shape) * torch.empty(0, dtype=dtype).element_size() // 4)


def _without_tensors(values: dict[str, Any]) -> dict[str, Any]:
    return {key: values[key] for key in sorted(values) if not torch.is_tensor(values[key])}


def _probe(tensor: Tensor) -> Tensor:
    """Return a few elements, enough to detect a frozen tensor that is being updated, such as a moving average."""
    return tensor.detach()[(slice(-1, None),) * (tensor.dim() - 1)][..., -4:] if tensor.dim() else tensor.detach()


def _is_enabled_grad_scaler(part: Any) -> bool:
    # The class has moved between PyTorch versions.
    return any(base.__name__ == "GradScaler" for base in type(part).__mro__) and part.is_enabled()
