"""The state of an optimizer: its tensors, its scalar values and its parameter groups.

The tensors are stored in shared memory, which survives a crash of this process.
"""

import gc
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from types import MethodType
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer, SparseAdam

from muster._scan.exclusions import LOCAL_DECLARATION, declare_local
from muster._serialize import dumps
from muster._state.bitsandbytes import disable_paging
from muster._state.optimizer_modes import NUM_SWITCHES, find_modes, switching
from muster._state.optimizer_slots import Slot, StateLayout, find_layout, global_state, parameters_of
from muster._state.sharding import SHARDED, OptimizerShards
from muster._state.upload import Read, Target, read_in_place
from muster._state.weights import HalfWeight, Weight, set_gradient
from muster._tensors.memory import is_on_device, move_values, release_pages
from muster._tensors.placement import map_tensors
from muster._tensors.subclasses import flatten, is_wrapper, wrapper_of

UNFREEZE_ADVICE = "declare it with muster.Run(..., unfreeze=[module or parameter]), so that memory is reserved for it"

_ADAMS = (Adam, AdamW, SparseAdam)

# The values in an optimizer's state that are not tensors, by the index of their parameter.
ScalarState = dict[int, dict[str, Any]]


class OptimizerState:
    """An optimizer of a run. Parameters are identified by their index in ``weights``."""

    def __init__(
        self, optimizer: Optimizer, weights: Sequence[Weight], declared: Sequence[Tensor], sparse: Collection[int]
    ) -> None:
        """``declared`` are the parameters that may be added to the optimizer later, with ``add_param_group``.

        ``sparse`` has the ``id`` of each parameter that is expected to get sparse gradients.
        """
        self.optimizer = optimizer
        self._weights = weights
        self._indices = {id(weight.parameter): index for index, weight in enumerate(weights)}
        parameters = parameters_of(optimizer)
        if any(parameter.requires_grad and id(parameter) not in self._indices for parameter in parameters):
            raise TypeError("an optimizer has a parameter that is not in any model passed to muster.Run")
        self._initial_groups = self._group_ids()
        self.num_initial_groups = len(self._initial_groups)
        self.scalars: ScalarState = {}
        self.shards: OptimizerShards | None = None
        self._global_state: dict[Any, Any] = {}
        # The program may keep a reference to such a tensor, for example to set the learning rate in place.
        self._tensor_settings = {
            (number, key): value
            for number, group in enumerate(optimizer.param_groups)
            for key, value in group.items()
            if torch.is_tensor(value)
        }
        self.sparse = set(sparse)
        """The ``id`` of each parameter for which the layout expects sparse gradients."""
        self.dense_only: dict[int, str] = {}
        """The reason why the optimizer cannot take a sparse gradient, by the ``id`` of its parameter."""
        self._flags: Sequence[str] = ()
        # The parameters whose gradient was sparse, although the layout expects a dense one.
        self._unexpectedly_sparse: set[int] = set()
        self._prepare_storage(declared)

    def _prepare_storage(self, declared: Sequence[Tensor]) -> None:
        optimizer = self.optimizer
        weights = self._weights
        if wrapped := next((weight for weight in weights if is_wrapper(weight.parameter)), None):
            raise TypeError(
                f"{wrapped.name} is a {type(wrapped.parameter).__name__}; muster.Run trains only plain tensors: freeze"
                " it, and train an adapter such as LoRA"
            )
        disable_paging(optimizer)
        for weight in self._half_weights():
            # Adagrad and `load_state_dict` create state in the dtype of the parameter.
            state = optimizer.state.get(weight.parameter, {})
            for key, value in state.items():
                if torch.is_tensor(value) and value.dtype == weight.parameter.dtype:
                    state[key] = value.float()
        layout = self._find_layout()
        self._addable: set[int] = set()
        if declared:
            # The declared parameters may be meant for another optimizer, and be unsuitable for this one.
            with suppress(TypeError):
                layout = find_layout(optimizer, self._indices, declared, self.sparse)
                self._addable = {id(parameter) for parameter in declared}
        self.slots = layout.slots
        self.other_bytes = layout.other_bytes
        self._wrappers = layout.wrappers
        self._flags = layout.flags
        if self._flags:
            declare_local(optimizer, *self._flags, LOCAL_DECLARATION)
        # The position in `slots` and the shared-memory view of each slot, by the `id` of its parameter and by its key.
        self._slots_by_parameter: dict[int, dict[str, tuple[int, Tensor]]] = {}
        self._is_attached = False
        self.is_present = bytes(len(self.slots))
        """Whether each slot had a value at the last save."""
        if type(optimizer) in _ADAMS or any(isinstance(weight, HalfWeight) for weight in weights):
            _wrap_method(optimizer, "step", self._step_context)
            _wrap_method(optimizer, "load_state_dict", self._using_master_weights)
        self._modes = find_modes(optimizer)
        for name, flags in self._modes.items():
            _wrap_method(optimizer, name, partial(switching, optimizer, weights, flags))

    def _find_layout(self) -> StateLayout:
        """Measure which gradients the optimizer accepts: the expected ones, only dense ones, or only sparse ones."""
        own = self._indices.keys() & map(id, parameters_of(self.optimizer))
        try:
            return find_layout(self.optimizer, self._indices, sparse=self.sparse)
        except TypeError as error:
            expected = own & self.sparse
            for sparse in (set(), own):
                with suppress(TypeError):
                    layout = find_layout(self.optimizer, self._indices, sparse=sparse)
                    self.sparse = (self.sparse - own) | sparse
                    self.dense_only = dict.fromkeys(expected - sparse, str(error.__cause__ or error))
                    return layout
            raise

    def require_suitable_gradients(self, indices: Collection[int]) -> None:
        """Prepare for a step in which these parameters may have sparse gradients, or refuse it."""
        name = type(self.optimizer).__name__
        parameters = {id(self._weights[index].parameter): self._weights[index].name for index in indices}
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                if id(parameter) not in parameters or parameter.grad is None or not parameter.grad.is_sparse:
                    continue
                problem = self.dense_only.get(id(parameter))
                if type(self.optimizer) is SGD and group["momentum"]:
                    # The momentum would be a sparse tensor that grows. A dense one gives the same updates.
                    set_gradient(parameter, parameter.grad.to_dense())
                elif self.shards and parameter in self.shards.keys:
                    raise TypeError(
                        f"{parameters[id(parameter)]} has a sparse gradient, so the state of {name} cannot be sharded;"
                        " create its layer with sparse=False, or run without --shard-optimizer"
                    )
                elif problem:
                    raise TypeError(
                        f"{parameters[id(parameter)]} has a sparse gradient, which {name} cannot apply ({problem});"
                        " create its layer with sparse=False, or give it to SparseAdam, Adagrad or SGD"
                    )
                elif id(parameter) not in self.sparse:
                    self._unexpectedly_sparse.add(id(parameter))

    def enter_training_mode(self) -> None:
        """Call the optimizer's ``train()``, if it has modes. A rank may have missed the program's own call."""
        if self._modes:
            vars(self.optimizer)["train"]()

    def shard(self, shards: OptimizerShards) -> None:
        """Keep the large tensors in ``shards``. Call this before :meth:`attach`."""
        self.shards = shards
        _replace_method(self.optimizer, "step", partial(shards.step, self.optimizer.step, self._using_master_weights))

    def parameter_indices(self) -> list[int]:
        """Return the indices of the stored parameters that are currently in the optimizer."""
        indices = (self._indices.get(id(parameter)) for parameter in parameters_of(self.optimizer))
        return [index for index in indices if index is not None]

    def added_groups(self) -> list[list[int]]:
        """Return the parameters of each group that was added after the run was created."""
        groups = self._group_ids()[self.num_initial_groups :]
        return [[self._indices[member] for member in group] for group in groups]

    def check_groups(self, name_of: Callable[[int], str]) -> None:
        """Raise an error unless the parameter groups can be restored. ``name_of`` takes the ``id`` of a parameter."""
        groups = self._group_ids()
        num_initial = self.num_initial_groups
        if groups[:num_initial] != self._initial_groups:
            raise RuntimeError(
                f"the parameters in a group of {type(self.optimizer).__name__} changed after muster.Run was created;"
                " keep the groups, and add parameters with optimizer.add_param_group"
            )
        if undeclared := [member for group in groups[num_initial:] for member in group if member not in self._addable]:
            raise RuntimeError(
                f"a parameter was added to an optimizer after muster.Run was created ({name_of(undeclared[0])});"
                f" {UNFREEZE_ADVICE}"
            )

    def attach(self, views: Sequence[Tensor], before_write: Callable[[Tensor], None]) -> None:
        """Store the slots in ``views``, which are in the shared memory. ``before_write`` announces a copy to one."""
        self._before_write = before_write
        self._slots_by_parameter = {}
        self._is_attached = True
        for position, (slot, view) in enumerate(zip(self.slots, views, strict=True)):
            self._slots_by_parameter.setdefault(id(slot.parameter), {})[slot.key] = position, view
        if self.shards:
            self.shards.attach(self._view_of)

    def save(self) -> None:
        """Move the tensors on the CPU to the shared memory, and update :attr:`is_present` and :attr:`scalars`."""
        if self.shards:
            self.shards.save()
        is_present = bytearray(len(self.slots))
        scalars = {}
        for parameter in self.optimizer.state:
            index = self._indices.get(id(parameter))
            if index is not None and (others := self._save_parameter(index, is_present)):
                scalars[index] = others
        self._global_state = global_state(self.optimizer)
        # The order of an optimizer's own dicts depends on when each parameter first had a gradient.
        self.scalars = dict(sorted(scalars.items()))
        self.is_present = bytes(is_present)
        self._is_attached = True

    def _save_parameter(self, index: int, is_present: bytearray) -> dict[str, Any]:
        """Save the slots of one parameter, mark them in ``is_present``, and return its other values."""
        parameter = self._weights[index].parameter
        state = self.optimizer.state[parameter]
        slots = self._slots_by_parameter.get(id(parameter), {})
        for key, wrapper in self._wrappers.get(id(parameter), {}).items():
            if key in state and wrapper_of(state[key]) != wrapper:
                raise self._changed_form_error(index, key)
        moved = {}
        copies = []
        others = {}
        for key, value in self._flat_state(parameter).items():
            position, view = slots.get(key, (-1, None))
            if view is not None and (value is view or value is SHARDED):
                is_present[position] = True
            elif not torch.is_tensor(value):
                # Loaded tensors are contiguous, and the strides can affect the rounding.
                others[key] = state[key] = map_tensors(value, Tensor.contiguous)
            elif id(parameter) in self._unexpectedly_sparse and (view is None or not _fits(value, view)):
                raise RuntimeError(
                    f"{type(self.optimizer).__name__} keeps other state for the sparse gradient of"
                    f" {self._weights[index].name} than for a dense one, so Muster must know of it in advance; set"
                    " `self.sparse = True` in the module that has this parameter, as nn.Embedding does"
                )
            elif view is None:
                raise RuntimeError(
                    f"{type(self.optimizer).__name__} added {key!r} to its state after its first step, so a crash"
                    " would lose it; make the optimizer create all of its state in the first step, and set"
                    " options such as momentum in its constructor"
                )
            elif not _fits(value, view):
                raise self._changed_form_error(index, key)
            else:
                is_present[position] = True
                if not is_on_device(value.device):
                    self._before_write(view)
                    copies.append((view, value.detach()))
                    if not self.slots[position].shared:
                        moved[key] = view
        if moved:
            self._set_slots(parameter, moved)
        # A tensor's memory can be freed only if the program has no reference to it, and neither has this function.
        value = None
        for view, values in copies:
            move_values(view, values)
        return dict(sorted(others.items())) if others else others

    def extras(self) -> dict[str, Any]:
        """Return the values for :meth:`load_extras`. Most optimizers have none."""
        groups = self.optimizer.param_groups
        settings = self._tensor_settings
        in_place = sorted(
            (number, key) for (number, key), value in settings.items() if groups[number].get(key) is value
        )
        extras: dict[str, Any] = {}
        if self._global_state or in_place:
            extras = {"state": self._global_state, "in_place": in_place}
        if self._flags:
            attributes = vars(self.optimizer)
            extras["flags"] = {name: attributes[name] for name in self._flags if name in attributes}
        return extras

    def load_extras(self, extras: dict[str, Any]) -> None:
        """Restore the state that belongs to no parameter, and the identity of settings. Call :meth:`load` first."""
        if "flags" in extras:
            for name in self._flags:
                vars(self.optimizer).pop(name, None)
            vars(self.optimizer).update(extras["flags"])
        if state := extras.get("state"):
            self.optimizer.state.update(_to_device_of(parameters_of(self.optimizer)[0], state))
        for number, key in self._tensor_settings.keys() & extras.get("in_place", ()):
            group = self.optimizer.param_groups[number]
            original = self._tensor_settings[number, key]
            original.detach().copy_(group[key])
            group[key] = original

    def device_tensors(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the view in the shared memory and the values of each tensor on a device. Call :meth:`save` first."""
        for parameter in self.optimizer.state:
            if slots := self._slots_by_parameter.get(id(parameter)):
                state = self._flat_state(parameter)
                for key, (_, view) in slots.items():
                    value = state.get(key)
                    if value is not view and isinstance(value, Tensor) and is_on_device(value.device):
                        yield view, value
        if self.shards:
            yield from self.shards.device_tensors()

    def release_host_copy(self) -> None:
        """Free the shared memory of the tensors on a device."""
        for slot in self.slots:
            if is_on_device(slot.device):
                release_pages(self._view_of(slot.parameter, slot.key))
        if self.shards:
            self.shards.release_host_copy()

    def begin_upload(self) -> list[Target]:
        """Free the tensors that :meth:`load` is about to replace, and return the slots that belong on a device."""
        self.optimizer.state.clear()
        targets = self.shards.begin_upload() if self.shards else []
        for slot in self.slots:
            if is_on_device(slot.device) and not slot.shared and not self._is_sharded(slot):
                targets.append(Target(self._view_of(slot.parameter, slot.key), slot.device))
        return targets

    def load(
        self,
        is_present: Sequence[int],
        scalars: ScalarState,
        groups: Sequence[dict[str, Any]],
        added: list[list[int]],
        read: Read = read_in_place,
    ) -> None:
        """Restore the state written by :meth:`save`. ``added`` is the result of :meth:`added_groups`."""
        optimizer = self.optimizer
        # The loaded state may be older and have fewer entries. Do not keep any from this process.
        optimizer.state.clear()
        optimizer.param_groups[0].pop(NUM_SWITCHES, None)
        for parameter, tensors in self._read_slots(is_present, read).items():
            self._set_slots(parameter, tensors)
        if self.shards:
            self.shards.load(read)
        for index, values in scalars.items():
            parameter = self._weights[index].parameter
            optimizer.state[parameter].update(_to_device_of(parameter, values))
        optimizer.param_groups[self.num_initial_groups :] = [
            {"params": [self._weights[index].parameter for index in group]} for group in added
        ]
        self._load_groups(groups)

    def _read_slots(self, is_present: Sequence[int], read: Read) -> dict[Tensor, dict[str, Any]]:
        states: dict[Tensor, dict[str, Any]] = {}
        copies: dict[tuple[int, bytes], Tensor] = {}
        for slot, has_value in zip(self.slots, is_present, strict=True):
            if not has_value:
                continue
            state = states.setdefault(slot.parameter, {})
            view = self._view_of(slot.parameter, slot.key)
            if self._is_sharded(slot):
                state[slot.key] = SHARDED
            elif slot.shared:
                # The optimizer may have given some of these parameters their own tensors since the first step.
                state[slot.key] = copies.setdefault((slot.shared, dumps(view)), view.to(slot.device, copy=True))
            else:
                state[slot.key] = _place(read(view), slot.parameter, slot.device)
        return states

    def _load_groups(self, groups: Sequence[dict[str, Any]]) -> None:
        for group, settings in zip(self.optimizer.param_groups, groups, strict=True):
            for key, value in settings.items():
                # The ranks compare the order of the keys too, which `load_state_dict` may have changed in the saver.
                previous = group.pop(key, None)
                # A tensor, such as the learning rate of a capturable optimizer, must stay on its device.
                has_device = torch.is_tensor(value) and torch.is_tensor(previous)
                group[key] = value.to(previous.device) if has_device else value

    def detach(self, private: Sequence[Tensor]) -> None:
        """Use ``private``, which holds private copies of the slots, until the next :meth:`save` or :meth:`load`."""
        self._is_attached = False
        for slot, copy in zip(self.slots, private, strict=True):
            if self._flat_state(slot.parameter).get(slot.key) is self._view_of(slot.parameter, slot.key):
                self._set_slots(slot.parameter, {slot.key: copy})

    def _flat_state(self, parameter: Tensor) -> dict[str, Any]:
        """Return a parameter's state, with the keys of its slots."""
        state = self.optimizer.state.get(parameter, {})
        return dict(flatten(state)) if id(parameter) in self._wrappers else state

    def _set_slots(self, parameter: Tensor, tensors: dict[str, Any]) -> None:
        """Put tensors into a parameter's state, and rebuild the subclasses around them."""
        values = {**self._flat_state(parameter), **tensors}
        for key, wrapper in self._wrappers.get(id(parameter), {}).items():
            if any(name.startswith(f"{key}.") for name in values):
                values[key] = wrapper.build(key, values)
        self.optimizer.state[parameter].update(values)

    def _changed_form_error(self, index: int, key: str) -> RuntimeError:
        return RuntimeError(
            f"{type(self.optimizer).__name__} changed the shape or type of {key!r} for {self._weights[index].name}, so"
            " it cannot be saved; configure the optimizer and load its state before muster.Run is created"
        )

    def _is_sharded(self, slot: Slot) -> bool:
        return self.shards is not None and slot.key in self.shards.keys.get(slot.parameter, ())

    def _view_of(self, parameter: Tensor, key: str) -> Tensor:
        _, view = self._slots_by_parameter[id(parameter)][key]
        return view

    def _group_ids(self) -> list[list[int]]:
        return [list(map(id, group["params"])) for group in self.optimizer.param_groups]

    def _half_weights(self) -> list[HalfWeight]:
        weights = (self._weights[index] for index in self.parameter_indices())
        return [weight for weight in weights if isinstance(weight, HalfWeight)]

    @contextmanager
    def _using_master_weights(self) -> Iterator[None]:
        with ExitStack() as stack:
            for weight in self._half_weights():
                stack.enter_context(weight.as_master())
            yield

    def _step_context(self) -> AbstractContextManager[None]:
        if self._is_attached and type(self.optimizer) in _ADAMS and not all(self.is_present):
            self._create_moments()
        return self._using_master_weights()

    def _create_moments(self) -> None:
        """Create Adam's all-zero initial state in the shared memory, so that Adam does not allocate a second copy."""
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.grad is None or self.optimizer.state.get(parameter) or is_on_device(parameter.device):
                    continue
                parameter_slots = self._slots_by_parameter.get(id(parameter), {})
                # The saved state must stay intact, because this update may still be rejected.
                is_free = not any(self.is_present[position] for position, _ in parameter_slots.values())
                if parameter_slots and is_free and bool(group.get("amsgrad")) == ("max_exp_avg_sq" in parameter_slots):
                    moments = {key: view.zero_() for key, (_, view) in parameter_slots.items()}
                    # SparseAdam counts its steps without a tensor.
                    self.optimizer.state[parameter] = {"step": 0, **moments}


def reject_wrappers(parts: Sequence[object]) -> None:
    """Raise an error for a part that stands in for an optimizer, and whose state could not be restored."""
    has_optimizer = any(isinstance(part, Optimizer) for part in parts)
    for part in parts:
        is_stand_in = hasattr(part, "param_groups") and not isinstance(part, Optimizer | torch.nn.Module)
        wraps_optimizer = is_stand_in and any(isinstance(value, Optimizer) for value in vars(part).values())
        if wraps_optimizer and (not has_optimizer or hasattr(part, "eval")):
            raise TypeError(
                f"{type(part).__name__} wraps an optimizer, but is not a torch.optim.Optimizer, so a crash would lose"
                " its state; use an optimizer class that has the same feature built in"
            )


def require_no_optimizer(weights: Sequence[Weight]) -> None:
    """Raise an error if the program has an optimizer for ``weights``, although it passed none to the run."""
    members = {id(weight.parameter) for weight in weights}
    if not members:
        return
    for value in gc.get_objects():
        if issubclass(type(value), Optimizer) and members.intersection(map(id, parameters_of(value))):
            raise TypeError(
                f"the model's {type(value).__name__} was not passed to muster.Run, so a crash would lose its state;"
                " add it: muster.Run(model, optimizer)"
            )


def _fits(value: Tensor, view: Tensor) -> bool:
    """Return whether a slot can store a value. ``load_state_dict`` may have converted its dtype."""
    if is_wrapper(value) or value.is_sparse:
        return False
    if value.shape != view.shape:
        sizes = zip(reversed(value.shape), reversed(view.shape), strict=False)
        if value.dim() > view.dim() or any(size not in (1, expected) for size, expected in sizes):
            return False
    return value.dtype == view.dtype or view.is_floating_point() or value.to(view.dtype).to(value.dtype).equal(value)


def _to_device_of(parameter: Tensor, values: dict[Any, Any]) -> Any:
    return map_tensors(values, lambda tensor: tensor.to(parameter.device))


def _place(view: Tensor, parameter: Tensor, device: torch.device) -> Tensor:
    """Return a stored tensor for use on ``device``. Fused optimizers need it to have the parameter's strides."""
    if not is_on_device(device):
        return view
    if view.shape == parameter.shape and device == parameter.device:
        return torch.empty_like(parameter, dtype=view.dtype, requires_grad=False).copy_(view)
    return view.to(device, copy=True)


def _wrap_method(optimizer: Optimizer, name: str, context: Callable[[], AbstractContextManager[None]]) -> None:
    """Run each call of an optimizer's method in ``context``, which replaces the context of any earlier run."""
    contexts = vars(optimizer).setdefault("_muster_contexts", {})
    is_wrapped = name in contexts
    contexts[name] = lambda: context()
    if is_wrapped:
        return
    original = getattr(optimizer, name)

    def function(*args: Any, **kwargs: Any) -> Any:
        with contexts[name]():
            return original(*args, **kwargs)

    _replace_method(optimizer, name, function)


def _replace_method(optimizer: Optimizer, name: str, function: Callable[..., Any]) -> None:
    """Make a method of one optimizer call ``function``, which is not given the optimizer."""

    def method(_: Optimizer, *args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    # Copy the attributes with which schedulers mark a wrapped method, because they warn if those are missing.
    vars(method).update({key: value for key, value in vars(getattr(optimizer, name)).items() if key != "__wrapped__"})
    setattr(optimizer, name, MethodType(method, optimizer))
