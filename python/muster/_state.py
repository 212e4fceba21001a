"""Training state, stored in memory that survives a crash of this process.

The memory holds every tensor that training changes, followed by the pickled "extra" state of optimizers and schedulers.
"""

import copy
import io
import math
import pickle
import struct
from collections.abc import Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

# The minimum space for extra state, in f32 values. Four times its initial size is reserved if that
# is more.
_MIN_EXTRA_VALUES = 1 << 12


@runtime_checkable
class Stateful(Protocol):
    """An object whose state can be saved and loaded, such as a learning rate scheduler."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> Any: ...


# The state ends with the settings that determine the sample order, so that the ledger can be
# verified without this program.
_ORDER = struct.Struct("<8sQQq")

# Types allowed in addition to numbers, strings and built-in containers. Loading stored state must
# not execute arbitrary code.
_ALLOWED_TYPES = {
    "collections.Counter",
    "collections.OrderedDict",
    "collections.defaultdict",
    "numpy.core.multiarray.scalar",
    "numpy._core.multiarray.scalar",
    "numpy.dtype",
    "torch.Size",
}


class _Pickler(pickle.Pickler):
    def persistent_id(self, obj: Any) -> Any:
        if not isinstance(obj, Tensor):
            return None
        values = obj.detach().cpu().contiguous()
        return str(obj.dtype).removeprefix("torch."), tuple(obj.shape), values.numpy().tobytes()


class _Unpickler(pickle.Unpickler):
    def persistent_load(self, pid: Any) -> Tensor:
        dtype, shape, values = pid
        if not values:
            return torch.empty(shape, dtype=getattr(torch, dtype))
        return torch.frombuffer(bytearray(values), dtype=getattr(torch, dtype)).reshape(shape)

    def find_class(self, module: str, name: str) -> Any:
        if f"{module}.{name}" in _ALLOWED_TYPES:
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"{module}.{name} is not allowed in training state")


class State:
    """The training state and its memory layout. ``tensors`` lists all names and shapes, model tensors first."""

    def __init__(self, parts: Sequence[Any]) -> None:
        self.modules = [part for part in parts if isinstance(part, nn.Module)]
        self.optimizers = [part for part in parts if isinstance(part, Optimizer)]
        known = (*self.modules, *self.optimizers)
        self.others = [part for part in parts if all(part is not one for one in known)]
        for part in self.others:
            if not isinstance(part, Stateful):
                raise TypeError(
                    f"{type(part).__name__} has no state_dict: pass models, optimizers and schedulers to muster.Run"
                )
        if not self.modules or not self.optimizers:
            raise TypeError("muster.Run needs a model and its optimizer: muster.Run(model, optimizer)")
        device = next((one.device for module in self.modules for one in module.parameters()), torch.device("cpu"))
        for part in self.others:
            _init_grad_scaler(part, device)
        named = self._named([[*module.named_parameters(), *module.named_buffers()] for module in self.modules])
        # A tensor shared between models is stored once, under its first name.
        unique: dict[int, tuple[str, Any]] = {}
        for name, one in named:
            unique.setdefault(id(one), (name, one))
        named = list(unique.values())
        self.parameters = [(name, one) for name, one in named if isinstance(one, nn.Parameter) and one.requires_grad]
        self._frozen = [(name, one) for name, one in named if isinstance(one, nn.Parameter) and not one.requires_grad]
        self.buffers = [(name, one) for name, one in named if not isinstance(one, nn.Parameter)]
        for name, tensor in self.parameters:
            if tensor.dtype != torch.float32:
                raise TypeError(
                    f"{name} is {tensor.dtype}; muster.Run requires torch.float32 parameters: call model.float()"
                    " first, and use torch.autocast for mixed precision"
                )
            if tensor.device.type not in ("cpu", "cuda"):
                raise TypeError(f"{name} is on {tensor.device}; muster.Run supports only CPU and CUDA devices")
        if any(is_on_device(one.device) for _, one in self.parameters):
            # Some GPU reductions are nondeterministic by default.
            torch.use_deterministic_algorithms(True)
            torch.backends.cudnn.benchmark = False
        self._slots = [
            (optimizer, parameter, key, one.device, one.shape, one.dtype, f"optimizer.{number}.{name}.{key}")
            for number, optimizer in enumerate(self.optimizers)
            for parameter, name, key, one in self._state_tensors(optimizer)
        ]
        self._groups = self._group_parameter_ids()
        self._slot_keys = {(id(optimizer), id(parameter), key) for optimizer, parameter, key, *_ in self._slots}
        # The settings that determine which samples each step reads.
        self.order: dict[str, int] = {}
        # Metric means from the last step and the last evaluation.
        self.means: dict[str, float] = {}
        self.evaluation: dict[str, float] = {}
        self._num_extra = max(_MIN_EXTRA_VALUES, 4 * len(self._serialize_extra(self.means)))
        model = [(name, list(one.shape)) for name, one in [*self.parameters, *self.buffers]]
        optimizer_state = [(name, [_num_values(shape, dtype)]) for *_, shape, dtype, name in self._slots]
        self.tensors = [*model, *optimizer_state, ("rest", [self._num_extra])]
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
                if torch.is_tensor(value):
                    yield original, names[id(original)], key, value

    def attach(self, memory: Tensor, has_state: bool) -> None:
        """Move the state into ``memory``, or load it from there if ``has_state`` is true."""
        chunks = memory.split_with_sizes([math.prod(shape) for _, shape in self.tensors])
        model, optimizer_state, self._extra_view = (
            chunks[: self.num_model_tensors],
            chunks[self.num_model_tensors : -1],
            chunks[-1],
        )
        self._parameter_views: list[Any] = [
            chunk.view(parameter.shape)
            for chunk, (_, parameter) in zip(model[: len(self.parameters)], self.parameters, strict=True)
        ]
        self._buffer_views = [
            chunk.view(buffer.shape)
            for chunk, (_, buffer) in zip(model[len(self.parameters) :], self.buffers, strict=True)
        ]
        for view, (_, weight) in zip(self._parameter_views, self.parameters, strict=True):
            if not has_state:
                view.copy_(weight.data)
            if not is_on_device(weight.device):
                weight.data = view
        self._probes = [_probe(one).clone() for _, one in self._frozen]
        # Optimizer state tensors keep their own dtype.
        self._optimizer_views = [
            chunk.view(dtype)[: math.prod(shape)].view(shape)
            for chunk, (*_, shape, dtype, _) in zip(optimizer_state, self._slots, strict=True)
        ]
        if has_state:
            self.load()
        else:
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
        for view, (_, buffer) in zip(self._buffer_views, self.buffers, strict=True):
            view.copy_(buffer)
        for view, (optimizer, parameter, key, *_) in zip(self._optimizer_views, self._slots, strict=True):
            value = optimizer.state.get(parameter, {}).get(key)
            if value is not None and value is not view:
                view.copy_(value)
                if not is_on_device(value.device):
                    optimizer.state[parameter][key] = view
        extra = self._serialize_extra(self.means)
        capacity = self._num_extra - _ORDER.size // 4
        if len(extra) > capacity:
            # Hundreds of metrics may not fit. Drop them: after a restart, `means` is empty until
            # the next step.
            extra = self._serialize_extra({})
        if len(extra) > capacity:
            raise RuntimeError(
                "the non-tensor state of a scheduler, optimizer or evaluation grew to more than four times its"
                " initial size; compute fewer metrics"
            )
        self._extra_view[: len(extra)] = extra
        if self.order:
            order = bytearray(_ORDER.pack(b"samples\x01", *self.order.values()))
            self._extra_view[capacity:] = torch.frombuffer(order, dtype=torch.float32)

    def detach(self) -> None:
        """Move all tensors out of the memory, so that changes after the last step do not affect the saved state."""
        for _, weight in self.parameters:
            weight.data = weight.data.clone()
        for optimizer, parameter, key, *_ in self._slots:
            optimizer_state = optimizer.state.get(parameter, {})
            if key in optimizer_state:
                optimizer_state[key] = optimizer_state[key].clone()

    def versions(self) -> list[Any]:
        """Return counters that change whenever a parameter is modified or a scheduler steps."""
        return [one._version for _, one in self.parameters] + [getattr(one, "last_epoch", 0) for one in self.others]

    def _group_parameter_ids(self) -> list[list[list[int]]]:
        return [[[id(one) for one in group["params"]] for group in opt.param_groups] for opt in self.optimizers]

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
        for optimizer in self.optimizers:
            for one, values in optimizer.state.items():
                for key, value in values.items():
                    if torch.is_tensor(value) and (id(optimizer), id(one), key) not in self._slot_keys:
                        raise RuntimeError(
                            f"{type(optimizer).__name__} added {key!r} to its state after its first step, so a crash"
                            " would lose it; make the optimizer create all of its state in the first step"
                        )

    def load(self) -> None:
        """Load the state from the memory."""
        for view, (_, weight) in zip(self._parameter_views, self.parameters, strict=True):
            if is_on_device(weight.device):
                weight.data.copy_(view)
        for view, (_, buffer) in zip(self._buffer_views, self.buffers, strict=True):
            # The memory rounds other dtypes to f32. If a buffer is unchanged, keep the exact local
            # value.
            if buffer.dtype == torch.float32 or not torch.equal(view, buffer.float().cpu()):
                buffer.copy_(view)
        raw = self._extra_view.view(torch.uint8).numpy().tobytes()
        (length,) = struct.unpack("<I", raw[:4])
        groups, optimizer_state, others, has_state, *more = _Unpickler(io.BytesIO(raw[4 : 4 + length])).load()
        # State saved by an earlier version does not have these fields.
        order: dict[str, int] = more[0] if more else {}
        self.means = more[1] if len(more) > 1 else {}
        self.evaluation = more[2] if len(more) > 2 else {}
        for name, number in self.order.items():
            if order.get(name, number) != number:
                raise RuntimeError(
                    f"this run started with {name} {order[name]}, but the value is now {number}, so steps would read"
                    " different samples; change it back, or start over with --fresh"
                )
        for optimizer in self.optimizers:
            # The loaded state may be older and have fewer entries. Do not keep any from this
            # process.
            optimizer.state.clear()
        for view, (optimizer, parameter, key, device, *_), is_present in zip(
            self._optimizer_views, self._slots, has_state, strict=True
        ):
            if is_present:
                optimizer.state[parameter][key] = view.to(device, copy=True) if is_on_device(device) else view
        parameters = [parameter for _, parameter in self.parameters]
        for optimizer, saved_groups, saved in zip(self.optimizers, groups, optimizer_state, strict=True):
            for group, settings in zip(optimizer.param_groups, saved_groups, strict=True):
                group.update(settings)
            for number, values in saved.items():
                optimizer.state[parameters[number]].update(values)
        for other, state in zip(self.others, others, strict=True):
            other.load_state_dict(state)

    def _serialize_extra(self, means: dict[str, float]) -> Tensor:
        """Serialize the state that has no tensor slot: learning rates, counters, scheduler state and metrics."""
        indices = {id(parameter): number for number, (_, parameter) in enumerate(self.parameters)}
        groups = [
            [{key: value for key, value in group.items() if key != "params"} for group in one.param_groups]
            for one in self.optimizers
        ]
        optimizer_state = [
            {
                indices[id(parameter)]: {key: value for key, value in values.items() if not torch.is_tensor(value)}
                for parameter, values in one.state.items()
                if any(not torch.is_tensor(value) for value in values.values())
            }
            for one in self.optimizers
        ]
        has_state = [key in optimizer.state.get(parameter, {}) for optimizer, parameter, key, *_ in self._slots]
        out = io.BytesIO()
        schedules = [other.state_dict() for other in self.others]
        _Pickler(out).dump((groups, optimizer_state, schedules, has_state, self.order, means, self.evaluation))
        payload = struct.pack("<I", len(out.getbuffer())) + out.getvalue()
        padded = bytearray(payload + bytes(-len(payload) % 4))
        return torch.frombuffer(padded, dtype=torch.float32)


def is_on_device(device: torch.device) -> bool:
    """Return whether tensors on ``device`` (a GPU) must be copied to and from the memory, rather than live in it."""
    return device.type != "cpu"


def _num_values(shape: Sequence[int], dtype: torch.dtype) -> int:
    """Return the number of f32 values needed to store a tensor."""
    return -(-math.prod(shape) * torch.empty(0, dtype=dtype).element_size() // 4)


def _probe(tensor: Tensor) -> Tensor:
    """Return a few elements, enough to detect a frozen tensor that is being updated, such as a moving average."""
    return tensor.detach()[(slice(-1, None),) * (tensor.dim() - 1)][..., -4:] if tensor.dim() else tensor.detach()


def _init_grad_scaler(part: Any, device: torch.device) -> None:
    """Initialize a ``GradScaler``'s lazily created scale, because a rank may run an update before it sees a loss."""
    scaler = getattr(torch.amp, "GradScaler", None)
    if scaler and isinstance(part, scaler) and part.is_enabled():
        part.scale(torch.zeros((), device=device))
