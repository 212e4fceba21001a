"""Training state, stored in shared memory that survives a crash of this process.

The memory holds every tensor that training changes (see ``weights``, ``buffers`` and ``optimizers``), followed by the
Python objects of optimizers, schedulers and the user (see ``object_area``).

The tensors on a device are copied there after every step, unless the state is resident. Then they are copied only on
request, and are lost in a crash.

The parts are the objects that were passed to ``muster.Run``: models, optimizers, and other objects with a
``state_dict``.
"""

import math
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import islice
from typing import Any, Protocol, TypeAlias, TypeVar, runtime_checkable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from muster._internals import pytorch
from muster._scan.schedule import ScanSchedule
from muster._serialize import dumps, dumps_loadable, loads, require_serializable, state_dict_of, with_wrapped_schedulers
from muster._state.appendix import RECORD_OVERHEAD_BYTES, Appendix
from muster._state.bitsandbytes import is_from_bitsandbytes, prepare_layers
from muster._state.buffers import Buffers
from muster._state.export import describe_weights
from muster._state.extra_states import ExtraStates
from muster._state.journal import Journal
from muster._state.moving_average import averaged_models
from muster._state.object_area import ObjectArea
from muster._state.optimizer_slots import parameters_of
from muster._state.optimizers import UNFREEZE_ADVICE, OptimizerState, require_no_optimizer
from muster._state.protection import Baseline, discarding_changes
from muster._state.settings import InitialSettings, groups_of
from muster._state.sharding import Gather, OptimizerShards, cut, shardable_slots
from muster._state.snapshot import Plan, SnapshotBuffer
from muster._state.structure import FrozenParameters, ModuleMembers
from muster._state.tables import Announce, Tables, expecting_sparse_gradients, has_rows_of
from muster._state.upload import Read, Target, Upload, read_in_place
from muster._state.variables import SavedVariables
from muster._state.weights import Weight, create_weight
from muster._tensors import traversal
from muster._tensors.memory import is_on_device, map_file, num_values, release_freed_memory, reserve_heap, split
from muster._tensors.placement import device_bytes, place_like
from muster._types import StateDict

Unfreezable: TypeAlias = nn.Module | Tensor
_Tensor = TypeVar("_Tensor", bound=Tensor)


@runtime_checkable
class Stateful(Protocol):
    """An object whose state can be saved and loaded, such as a learning rate scheduler."""

    def state_dict(self) -> StateDict: ...

    def load_state_dict(self, state_dict: StateDict) -> Any: ...


class State:
    """The training state and its memory layout. ``tensors`` lists all names and shapes, model tensors first."""

    _optimizer_type = OptimizerState

    def __init__(
        self, parts: Sequence[Any], reserve_bytes: int = 0, unfreeze: Unfreezable | Iterable[Unfreezable] = ()
    ) -> None:
        self._reserve_bytes = reserve_bytes
        self.modules = [part for part in parts if isinstance(part, nn.Module)]
        self.optimizers = [part for part in parts if isinstance(part, Optimizer)]
        known = (*self.modules, *self.optimizers)
        self.others = with_wrapped_schedulers(part for part in parts if all(part is not other for other in known))
        for part in self.others:
            if not isinstance(part, Stateful):
                raise TypeError(
                    f"{type(part).__name__} has no state_dict: pass models, optimizers and schedulers to muster.Run"
                )
        if self.optimizers and not self.modules:
            raise TypeError("muster.Run needs a model and its optimizer: muster.Run(model, optimizer)")
        journals = (getattr(part, "journal", None) for part in self.others)
        self._journal = next((journal for journal in journals if isinstance(journal, Journal)), None)
        adapter_appendix: Appendix | None = next((part.appendix for part in self.others if _is_adapter(part)), None)
        device = next(
            (parameter.device for module in self.modules for parameter in traversal.parameters(module)),
            torch.device("cpu"),
        )
        scalers = [part for part in self.others if _is_enabled_grad_scaler(part)]
        self.grad_scaler = scalers[0] if scalers else None
        for scaler in scalers:
            # The scale is created lazily, but a rank may run an update before it sees a loss.
            scaler.scale(torch.zeros((), device=device))
        self._find_tensors(_parameters_in(unfreeze) | _parameters_in(averaged_models(self.modules)))
        self.extra_states = ExtraStates([] if adapter_appendix else self.submodules)
        # The variables of a plain loop. Under an adapter, the loop is not the program's own.
        self.variables = None if adapter_appendix else SavedVariables()
        is_blank = not self.extra_states.is_used
        self._appendix = adapter_appendix or Appendix(self._collect_records, reserve_bytes=0, is_blank=is_blank)
        devices = {tensor.device for _, tensor in self.parameters or self.buffers.named}
        # The device on which gradients are summed.
        self.device = devices.pop() if len(devices) == 1 else torch.device("cpu")
        self.is_resident = self.is_sharded = False
        # Whether the tensors of a resident state occupy pages of the memory, although those may be outdated.
        self._has_host_pages = False
        # Whether the memory has the weights of the last `save`.
        self._has_weights_on_host = False
        # Whether the rank reads a resident state in pieces, so that it needs no initial copy.
        self.moves_in_pieces = False
        self._upload: Upload | None = None
        self._snapshot_buffer: SnapshotBuffer | None = None
        # The settings that determine which samples each step reads.
        self.order: dict[str, int] = {}
        # The position in the data, and a function that describes it for the job's audit record. See `_data.phases`.
        self.position: dict[str, Any] = {}
        self.describe_order: Callable[[], bytes] = bytes
        # The serialized `Experiment`, from the first step on.
        self.experiment = b""
        self.model_seed = torch.initial_seed()
        # The user's own values.
        self.values: dict[str, Any] = {}
        # Metric means from the last step and the last evaluation.
        self.means: dict[str, float] = {}
        self.evaluation: dict[str, float] = {}
        # A checksum of the extra state that the program can change, which must match across ranks.
        self.checksum = 0
        # Messages about settings that differ from those of the loaded state.
        self.notices: list[str] = []
        self.scans = ScanSchedule()
        self.plan_layout()

    def _find_tensors(self, declared: dict[int, Tensor]) -> None:
        """Classify the tensors of the parts by how they are stored. ``declared`` are the parameters of ``unfreeze``."""
        # A tensor shared between models is stored once, under its first name.
        unique: dict[int, tuple[str, Any]] = {}
        per_model = [[*traversal.named_parameters(part), *traversal.named_buffers(part)] for part in self.modules]
        for name, tensor in self._named(per_model):
            unique.setdefault(id(tensor), (name, tensor))
        named = {key: (name, tensor) for key, (name, tensor) in unique.items() if isinstance(tensor, nn.Parameter)}
        if declared.keys() - named.keys():
            raise ValueError("unfreeze has a tensor that is not a parameter of any model passed to muster.Run")
        self._names = {key: name for key, (name, _) in named.items()}
        stored = {key for key, (_, parameter) in named.items() if parameter.requires_grad or key in declared}
        self.parameters = [pair for key, pair in named.items() if key in stored]
        self.frozen = [pair for key, pair in named.items() if key not in stored]
        self._weights = [create_weight(name, parameter) for name, parameter in self.parameters]
        self.submodules = self._named([[*traversal.named_modules(module)] for module in self.modules])
        layers = [module for _, module in self.submodules]
        buffers = [pair for key, pair in unique.items() if key not in named]
        self._members = ModuleMembers(self.submodules)
        converted = prepare_layers(self.submodules)
        sparse_buffers = [(name, buffer) for name, buffer in buffers if buffer.layout != torch.strided]
        # The tensors that are not stored, and therefore must not change.
        self._constant = _without(self.frozen, converted) + sparse_buffers
        optimized = {id(parameter): parameter for part in self.optimizers for parameter in parameters_of(part)}
        # The frozen parameters of the optimizers, which must stay frozen.
        self._undeclared = [parameter for key, parameter in optimized.items() if key not in stored]
        addable = [parameter for key, (_, parameter) in named.items() if key in declared and key not in optimized]
        sparse = expecting_sparse_gradients(layers)
        self.optimizer_states = [self._optimizer_type(each, self._weights, addable, sparse) for each in self.optimizers]
        sparse.update(*(state.sparse for state in self.optimizer_states))
        sparse.difference_update(*(state.dense_only for state in self.optimizer_states))
        # The parameters that have no place in a gradient area, by index, and those that have one.
        self.table_indices = {index for index, (_, each) in enumerate(self.parameters) if id(each) in sparse}
        self.dense_parameters = _without(self.parameters, sparse)
        num_gradients = sum(parameter.numel() for _, parameter in self.dense_parameters)
        dense_buffers = [(name, buffer) for name, buffer in buffers if buffer.layout == torch.strided]
        self.buffers = Buffers(dense_buffers, layers, num_gradients)
        # The length of a gradient area.
        self.num_elements = num_gradients + sum(shape.numel() for shape in self.buffers.reduced_shapes)

    def watch_frozen(self, model: nn.Module, parameters: list[tuple[str, Any]]) -> None:
        """Add frozen parameters of a model that is not part of the state. Call this before :meth:`attach`."""
        # A quantized layer may change the dtype of its bias in a forward pass.
        converted = {
            id(getattr(layer, "bias", None)) for layer in traversal.modules(model) if is_from_bitsandbytes(layer)
        }
        self.frozen += parameters
        self._constant += _without(parameters, converted)

    @contextmanager
    def keeping_frozen(self) -> Iterator[None]:
        """Return a context that raises an error if a frozen parameter changes."""
        frozen = FrozenParameters(self._constant)
        yield
        frozen.check(is_full=True)

    def plan_layout(self) -> None:
        """Record the initial settings, and size the memory. Call this again if the parts or values have changed."""
        if not self.optimizers:
            require_no_optimizer(self._weights)
        self._require_serializable()
        self._settings = InitialSettings(self.optimizers, self.others)
        self._initial_keys = list(self.values)
        self._was_trainable = [parameter.requires_grad for _, parameter in self.parameters]
        self._num_lambdas = self._count_lambdas()
        self._plan_memory()

    def _plan_memory(self) -> None:
        # A checkpoint cannot have a name twice. The description maps such a key to the name that is stored.
        taken = {"rest", "journal"} if self._journal else {"rest"}
        named: list[tuple[str, Tensor]] = [*self.parameters, *self.buffers.named]
        model = [(f".{name}" if name in taken else name, tensor) for name, tensor in named]
        description = describe_weights(model, self.weights())
        # A journal takes all of the reserved space.
        reserve_bytes = 0 if self._journal else self._reserve_bytes
        reserve_bytes += self._appendix.reserve_bytes + self.buffers.reserve_bytes
        optimizer_bytes = sum(state.other_bytes for state in self.optimizer_states)
        self._object_area = ObjectArea(len(self._serialize()), description, reserve_bytes, optimizer_bytes)
        self._layout = [(tensor.shape, torch.float32) for _, tensor in model]
        self.tensors = [(name, list(tensor.shape)) for name, tensor in model]
        for number, state in enumerate(self.optimizer_states):
            for slot in state.slots:
                name = f"optimizer.{number}.{self._name_of(id(slot.parameter))}.{slot.key}"
                self._layout.append((slot.shape, slot.dtype))
                self.tensors.append((name, [num_values(slot.shape, slot.dtype)]))
        if self._journal:
            self.tensors.append(("journal", [self._reserve_bytes // 4]))
        self.tensors.append(("rest", [self._object_area.num_values]))
        self.num_model_tensors = len(model)
        self.length = sum(math.prod(shape) for _, shape in self.tensors)
        self.table_positions = self._find_tables()

    def _find_tables(self) -> dict[int, int | None]:
        """Map the position in ``tensors`` of each table to the index of its parameter. A buffer has none."""
        found: dict[int, int | None] = {index: index for index in sorted(self.table_indices)}
        unreduced = set(range(len(self.buffers.named))).difference(self.buffers.reduced)
        found.update((len(self.parameters) + index, None) for index in sorted(unreduced))
        indices = {id(self._weights[index].parameter): index for index in self.table_indices}
        slots = [slot for state in self.optimizer_states for slot in state.slots]
        for position, slot in enumerate(slots, start=self.num_model_tensors):
            if id(slot.parameter) in indices and has_rows_of(slot.parameter, slot.shape, slot.dtype):
                found[position] = indices[id(slot.parameter)]
        return found

    @property
    def has_initial_settings(self) -> bool:
        """Whether the settings of the loaded state could be compared with those that this program starts with."""
        return self._settings.are_comparable

    @property
    def tracks_attributes(self) -> bool:
        """Whether a trainer's adapter saves the attributes of the models and the data."""
        return self._appendix.has_attributes

    @property
    def computes_on_device(self) -> bool:
        """Whether any trained layer runs on a GPU."""
        return any(is_on_device(parameter.device) for _, parameter in self.parameters)

    @property
    def updates_in_half_precision(self) -> bool:
        """Whether a half-precision parameter is trained without master weights."""
        return any(weight.update_dtype != torch.float32 for weight in self._weights)

    def update_dtype(self, index: int) -> torch.dtype:
        """Return the dtype of the gradient that optimizers see for a parameter."""
        return self._weights[index].update_dtype

    def serialized_device_bytes(self) -> int:
        """Return the size of the tensors on a device that each :meth:`save` reads and serializes."""
        return device_bytes([self.values, *(other.state_dict() for other in self.others if not _is_adapter(other))])

    def weights(self) -> dict[str, Any]:
        """Return the merged ``state_dict`` of all modules, with the same tensor names as in the state."""
        return dict(self._named([[*traversal.state_dict(module).items()] for module in self.modules]))

    def shard_optimizers(self, gather: Gather) -> None:
        """Shard the optimizers' state across ranks. Call this before :meth:`attach`."""
        self.is_sharded = True
        keys = [shardable_slots(state.optimizer, state.slots) for state in self.optimizer_states]
        pieces = iter(cut([parameter.numel() for by_parameter in keys for parameter in by_parameter]))
        for state, by_parameter in zip(self.optimizer_states, keys, strict=True):
            own = {parameter: next(pieces) for parameter in by_parameter}
            state.shard(OptimizerShards(state.optimizer, by_parameter, own, gather))

    def hold(self, segments: int, loads_missing: bool = True) -> None:
        """Keep only these segments of the optimizers' state. Without ``loads_missing``, :meth:`load` must follow."""
        for shards in self._shards():
            shards.held = segments
            if loads_missing:
                shards.hold(segments)
        self._has_host_pages = True

    def segment_ranges(self, segment: int) -> list[tuple[int, int]]:
        """Return the ranges of the state that a segment covers."""
        ranges = []
        for shards in self._shards():
            for (_, piece), views in shards.views.items():
                if piece.segment == segment:
                    for view in views.values():
                        start = (view.data_ptr() - self._memory.data_ptr()) // 4
                        ranges.append((start, start + num_values(view.shape, view.dtype)))
        return ranges

    def attach(self, memory: Tensor, has_state: bool, announce: Announce = lambda rows, waits: None) -> None:
        """Move the state into ``memory``, or load it from there if ``has_state`` is true."""
        self._offset = memory.storage_offset()
        self._memory = memory
        start = self.length - self._object_area.num_values
        self._object_area.attach(memory[start : self.length])
        if self._journal:
            self._journal.attach(memory[start - self._reserve_bytes // 4 : start])
        all_views = split(memory, self._layout)
        self.tables = Tables(((all_views[at], index) for at, index in self.table_positions.items()), announce)
        views = iter(all_views)
        for weight in self._weights:
            weight.attach(next(views))
        self._buffer_views = list(islice(views, len(self.buffers.named)))
        self.buffers.forget_views()
        for state in self.optimizer_states:
            state.attach(list(islice(views, len(state.slots))), self.tables.before_write)
        self._frozen_values = FrozenParameters(self._constant)
        if has_state:
            self.load()
        else:
            self._object_area.reset()
            self.save()
            if not self.moves_in_pieces:
                self.copy_to_host()
        release_freed_memory()
        reserve_heap(parameter for _, parameter in self.dense_parameters)

    def save(self) -> None:
        """Record the state at the end of a step. Unless it is resident, the shared memory then has all of it."""
        self._check()
        for weight in self._weights:
            weight.save()
        for state in self.optimizer_states:
            state.save()
        self._fields = self._serialize()
        self._metrics = dumps((self.means, self.evaluation))
        self._order = self.describe_order()
        self.checksum = zlib.crc32(self._fields)
        free_bytes = self._object_area.free_bytes(len(self._fields) + len(self._metrics))
        self._appendix_bytes = self._appendix.encode(free_bytes)
        self._has_weights_on_host = False
        if self.is_resident:
            # The next step changes the buffers before its update.
            self._buffer_snapshot = self.buffers.snapshot()
            self._object_area.write(self._fields + self._metrics, self._order, self._appendix_bytes)
        else:
            self._write_to_host(None)

    def copy_to_host(self) -> None:
        """Complete the shared memory's copy of a resident state, as it was at the last :meth:`save`."""
        if self.is_resident:
            self._write_to_host(self._buffer_snapshot)

    def take_snapshot(self, path: str, plan: Plan) -> None:
        """Store a snapshot of a resident state, as it was at the last :meth:`save`, in the file at ``path``."""
        if not (self._snapshot_buffer and self._snapshot_buffer.maps(path)):
            # Free the old buffer before pinning the new one.
            self._snapshot_buffer = None
            self._snapshot_buffer = SnapshotBuffer(path, self.device)
        self._write_buffers_and_objects(self._buffer_snapshot)
        self._snapshot_buffer.fill(plan, self._memory, self._device_tensors())
        # Reading the slots that have no value yet has allocated their pages.
        self._has_host_pages = True
        if self.moves_in_pieces:
            self.release_host_copy()

    def release_host_copy(self) -> None:
        """Free the shared memory's copy of a resident state, which the next update makes obsolete."""
        if self.is_resident and self._has_host_pages:
            for part in self._tensor_holders():
                part.release_host_copy()
            self._has_host_pages = self._has_weights_on_host = False

    def _write_to_host(self, buffers: Sequence[Tensor] | None) -> None:
        # The copy of a resident state is several updates old, or has been freed.
        write = Tensor.copy_ if self.is_resident else self.tables.download
        for view, values in self._device_tensors():
            write(view, values)
        self._has_host_pages = self._has_weights_on_host = True
        self._write_buffers_and_objects(buffers)

    def _write_buffers_and_objects(self, buffers: Sequence[Tensor] | None) -> None:
        fields = self._fields
        if exact_buffers := self.buffers.save(self._buffer_views, self.tables.write, buffers):
            fields = dumps({**loads(fields), "buffers": exact_buffers})
        self._object_area.write(fields + self._metrics, self._order, self._appendix_bytes)

    def upload(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Move ranges of a new state from the memory to the device. The state is invalid until :meth:`load`."""
        if self._upload is None:
            targets = [target for state in self.optimizer_states for target in state.begin_upload()]
            for weight in self._weights:
                for view, values in weight.device_tensors():
                    targets.append(Target(view, values.device, values if values.is_contiguous() else None))
            self._upload = Upload(self._memory, targets)
        for start, end in ranges:
            self._upload.move(start, end)

    def load(self) -> None:
        """Load the state from the memory, and from what :meth:`upload` has moved."""
        upload = self._upload
        self._upload = None
        read = upload.take if upload else read_in_place
        self.tables.forget_downloads()
        for weight in self._weights:
            weight.load(read(weight.view))
        saved, (self.means, self.evaluation) = self._object_area.read()
        self.buffers.load(self._buffer_views, saved["buffers"])
        self._appendix.decode(self._object_area.after_pickles())
        self._load_fields(saved, read)
        self._object_area.reset()
        self.save()
        if upload is None:
            self.copy_to_host()

    def _load_fields(self, saved: StateDict, read: Read = read_in_place) -> None:
        """Restore the values that :meth:`_serialize` has written."""
        order: dict[str, int] = saved["order"]
        for name, number in self.order.items():
            if order.get(name, number) != number:
                raise RuntimeError(
                    f"this run started with {name} {order[name]}, but the value is now {number}, so steps would read"
                    " different samples; change it back, or start over with --fresh"
                )
        self.experiment = saved.get("experiment", b"")
        self.position.clear()
        self.position.update(saved.get("position", {}))
        self._load_parts(saved, read)
        if self.variables:
            records = dict(map(loads, self._appendix.records))
            self.extra_states.load(records, self.device)
            self.variables.load(records)
        toggled = set(saved["toggled"])
        for number, (_, parameter) in enumerate(self.parameters):
            was_trainable = self._was_trainable[number]
            parameter.requires_grad_(not was_trainable if number in toggled else was_trainable)
        # Keys that were added to the program after this state was saved keep their initial values.
        for key in saved["deleted_keys"]:
            self.values.pop(key, None)
        new_values = {key: value for key, value in self.values.items() if key not in saved["values"]}
        self.values.clear()
        self.values.update({**saved["values"], **new_values})

    def detach(self, memory_file: int) -> None:
        """Switch to copy-on-write tensors, so that changes after the last step do not affect the saved state.

        The rank does not change the tensors in the memory again, unless the loop is resumed, which reattaches them.
        """
        private = iter(split(map_file(memory_file, is_shared=False)[self._offset :], self._layout))
        for weight in self._weights:
            weight.detach(next(private))
        private = islice(private, len(self.buffers.named), None)
        for state in self.optimizer_states:
            state.detach(list(islice(private, len(state.slots))))
        release_freed_memory()

    def protecting_parameters(self, memory_file: int, baseline: Baseline) -> AbstractContextManager[None]:
        """Return a context for code that must leave the parameters as they were saved, such as an evaluation."""
        if baseline.backups is None and not self._has_weights_on_host:
            # A changed weight is restored from the shared memory.
            for weight in self._weights:
                weight.copy_to_host()
            self._has_host_pages = self._has_weights_on_host = True
        private = split(map_file(memory_file, is_shared=False)[self._offset :], self._layout[: len(self._weights)])
        return discarding_changes(self._weights, private, self.frozen, self.optimizers, baseline)

    def versions(self) -> list[object]:
        """Return values that change whenever a parameter or ``values`` is modified, or a scheduler steps."""
        counters = [pytorch.tensor_version(parameter) for _, parameter in self.parameters]
        counters += [getattr(part, "last_epoch", 0) for part in self.others]
        try:
            return [*counters, dumps(self.values) if self.values else b""]
        except Exception:
            self._require_serializable()
            raise

    def _collect_records(self, free_bytes: int) -> list[bytes]:
        """Return the records of a plain loop's appendix. Each is a pair of a key and a value."""
        assert self.variables is not None
        records = self.extra_states.collect(free_bytes)
        return records + self.variables.collect(free_bytes - sum(RECORD_OVERHEAD_BYTES + len(each) for each in records))

    def _named(self, per_module: list[list[tuple[str, Any]]]) -> list[tuple[str, Any]]:
        """Flatten the named tensors of all modules, prefixing names with the module index if there are several."""
        named = []
        for number, pairs in enumerate(per_module):
            prefix = f"{number}." if len(per_module) > 1 else ""
            # Strip the prefix that torch.compile adds.
            named += [(prefix + name.replace(pytorch.COMPILED_PREFIX, ""), value) for name, value in pairs]
        return named

    def _tensor_holders(self) -> list[Weight | OptimizerState]:
        return [*self._weights, *self.optimizer_states]

    def _device_tensors(self) -> Iterator[tuple[Tensor, Tensor]]:
        for part in self._tensor_holders():
            yield from part.device_tensors()

    def _shards(self) -> list[OptimizerShards]:
        return [state.shards for state in self.optimizer_states if state.shards]

    def _name_of(self, identity: int) -> str:
        return self._names.get(identity, "a parameter outside the models")

    def _count_lambdas(self) -> list[int]:
        return [len(getattr(part, "lr_lambdas", ())) for part in self.others]

    def _check(self) -> None:
        """Raise an error on changes that would be lost in a crash or make the ranks diverge."""
        for parameter in self._undeclared:
            if parameter.requires_grad:
                raise RuntimeError(
                    f"{self._name_of(id(parameter))} was frozen when muster.Run was created, but is now trainable;"
                    f" {UNFREEZE_ADVICE}"
                )
        for state in self.optimizer_states:
            state.check_groups(self._name_of)
        if self._count_lambdas() != self._num_lambdas:
            raise RuntimeError(
                "a function was added to a scheduler's lr_lambdas, which a crash would lose; create all parameter"
                " groups before the scheduler, and declare the frozen ones with muster.Run(..., unfreeze=[...])"
            )
        self._frozen_values.check(self.scans.is_full)
        self._members.check()
        self.buffers.check(self.scans.is_full)

    def _load_parts(self, saved: StateDict, read: Read) -> None:
        """Load the optimizers and the other parts, applying any settings that have changed since they were saved."""
        added = saved.get("added_groups", [[] for _ in saved["groups"]])
        num_groups = [
            len(groups) - len(added_groups) for groups, added_groups in zip(saved["groups"], added, strict=True)
        ]
        expected = [state.num_initial_groups for state in self.optimizer_states]
        if len(saved["others"]) != len(self.others) or num_groups != expected:
            raise RuntimeError(
                "this run started with other schedulers, parameter groups or stateful objects; pass the same ones to"
                " muster.Run, or start over with --fresh"
            )
        if is_on_device(self.device):
            self._place_objects(saved)
        self.notices += self._settings.apply(saved)
        is_present = iter(saved["has_state"])
        fields = zip(self.optimizer_states, saved["optimizer_state"], saved["groups"], added, strict=True)
        for state, scalars, groups, added_groups in fields:
            state.load(list(islice(is_present, len(state.slots))), scalars, groups, added_groups, read)
        for state, extras in zip(self.optimizer_states, saved.get("optimizer_extras", ()), strict=False):
            state.load_extras(extras)
        for other, state_dict in zip(self.others, saved["others"], strict=True):
            other.load_state_dict(state_dict)
        self._settings.reschedule()

    def _place_objects(self, saved: StateDict) -> None:
        """Move each loaded tensor to the device if the program has its current value there.

        The devices are not saved: a ``load_state_dict`` may move tensors, and the ranks' states would then differ.
        """
        saved["values"] = place_like(saved["values"], self.values, self.device)
        # An adapter places its own tensors.
        saved["others"] = [
            state_dict if _is_adapter(other) else place_like(state_dict, state_dict_of(other), self.device)
            for other, state_dict in zip(self.others, saved["others"], strict=True)
        ]

    def _serialize(self) -> bytes:
        """Serialize the state that has no tensor slot: learning rates, counters, scheduler state and user values."""
        is_trainable = [parameter.requires_grad for _, parameter in self.parameters]
        fields: dict[str, Any] = {
            "groups": [groups_of(optimizer) for optimizer in self.optimizers],
            "added_groups": [state.added_groups() for state in self.optimizer_states],
            "optimizer_state": [state.scalars for state in self.optimizer_states],
            "others": [state_dict_of(other) for other in self.others],
            "has_state": b"".join(state.is_present for state in self.optimizer_states),
            "order": self.order,
            # The buffers that float32 cannot hold are added when the state is copied to the host.
            "buffers": {},
            "toggled": [number for number, flag in enumerate(is_trainable) if flag != self._was_trainable[number]],
            "values": self.values,
            "deleted_keys": [key for key in self._initial_keys if key not in self.values],
            "settings": self._settings.serialized,
        }
        if any(extras := [state.extras() for state in self.optimizer_states]):
            fields["optimizer_extras"] = extras
        if self.experiment:
            fields["experiment"] = self.experiment
        if self.position:
            fields["position"] = dict(sorted(self.position.items()))
        try:
            return dumps_loadable(fields)
        except Exception:
            self._require_serializable()
            raise

    def _require_serializable(self) -> None:
        """Raise an error that names the part and the key of any value that could not be restored."""
        require_serializable("run.state", self.values)
        for other in self.others:
            require_serializable(f"{type(other).__name__}.state_dict()", state_dict_of(other))
        for state in self.optimizer_states:
            name = type(state.optimizer).__name__
            require_serializable(f"{name}.param_groups", groups_of(state.optimizer))
            for index, scalars in state.scalars.items():
                require_serializable(f"{name}.state[{self._weights[index].name}]", scalars)


def _parameters_in(unfreeze: Unfreezable | Iterable[Unfreezable]) -> dict[int, Tensor]:
    """Return the parameters that the argument ``unfreeze`` declares, by their ``id``."""
    parameters: list[Tensor] = []
    items = [unfreeze] if isinstance(unfreeze, Unfreezable) else unfreeze
    for item in items:
        if not isinstance(item, Unfreezable):
            raise TypeError(f"unfreeze takes modules and parameters, got {type(item).__name__}")
        parameters += traversal.parameters(item) if isinstance(item, nn.Module) else [item]
    return {id(parameter): parameter for parameter in parameters}


def _without(named: Iterable[tuple[str, _Tensor]], identities: Container[int]) -> list[tuple[str, _Tensor]]:
    return [(name, tensor) for name, tensor in named if id(tensor) not in identities]


def _is_adapter(part: object) -> bool:
    return isinstance(getattr(part, "appendix", None), Appendix)


def _is_enabled_grad_scaler(part: Any) -> bool:
    # The class has moved between PyTorch versions.
    return any(base.__name__ == "GradScaler" for base in type(part).__mro__) and part.is_enabled()
