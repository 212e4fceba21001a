"""Answers the calls of ``torch.distributed`` in the program and its model, or refuses them.

The rest of the frameworks gets the original functions.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn

from ..patches import Substitute, patch
from . import callers, one_process
from .views import AFTER_TRAINING, BEFORE_TRAINING, GroupView, ReplicaView, View

_MODULE = "torch.distributed.distributed_c10d"

_BARRIERS = ("barrier", "monitored_barrier")
_BROADCASTS = ("broadcast", "broadcast_object_list")
# The results of these depend on the values of other processes.
_EXCHANGES = (
    *("all_gather", "all_gather_coalesced", "all_gather_into_tensor", "all_gather_object", "all_gather_single"),
    *("all_reduce", "all_reduce_coalesced", "all_to_all", "all_to_all_single", "gather", "gather_object", "reduce"),
    *("reduce_scatter", "reduce_scatter_single", "reduce_scatter_tensor", "scatter", "scatter_object_list"),
    *("batch_isend_irecv", "irecv", "isend", "recv", "recv_object_list", "send", "send_object_list"),
)
_FUNCTIONAL_MODULE = "torch.distributed._functional_collectives"
_FUNCTIONAL_EXCHANGES = (
    *("all_gather_single", "all_gather_single_autograd", "all_gather_tensor", "all_gather_tensor_autograd"),
    *("all_reduce", "all_to_all_single", "all_to_all_single_autograd", "broadcast"),
    *("reduce_scatter_single", "reduce_scatter_tensor", "reduce_scatter_tensor_autograd"),
)
_GROUP_CONSTRUCTORS = ("new_group", "new_subgroups", "new_subgroups_by_enumeration")

_IN_STEP = "shards are computed separately, and exchange only their gradients"
_OUTSIDE_STEP = "outside a step, every process already has the results of all shards, so the call can be removed"


class _CompletedWork:
    """The result of an operation with ``async_op=True``."""

    def wait(self, timeout: object = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return True


class _Call:
    """A call of a function, which the program has made from ``frame``."""

    def __init__(self, name: str, function: Any, args: tuple[Any, ...], kwargs: Any, frame: FrameType) -> None:
        self.name = f"torch.distributed.{name}"
        self.frame = frame
        self._function = function
        self._args = args
        self._kwargs = kwargs

    def run_original(self) -> Any:
        """Calls PyTorch's function."""
        return self._function(*self._args, **self._kwargs)

    def arguments(self) -> dict[str, Any]:
        """Returns all arguments by name, in the order of the parameters."""
        bound = inspect.signature(self._function).bind(*self._args, **self._kwargs)
        bound.apply_defaults()
        return bound.arguments

    def completed(self) -> _CompletedWork | None:
        """Returns the result of a collective that has been carried out."""
        return _CompletedWork() if self.arguments().get("async_op") else None


def install(view: View) -> None:
    """Patches the functions when they are imported."""
    handlers: dict[str, Callable[[Any, _Call], Any]] = {}
    if isinstance(view, ReplicaView):
        handlers.update(
            is_initialized=lambda view, call: view.has_group,
            get_rank=lambda view, call: view.rank(call.frame),
            get_world_size=lambda view, call: view.world_size(call.frame),
            get_backend=_get_backend,
            init_process_group=lambda view, call: setattr(view, "has_group", True),
            destroy_process_group=lambda view, call: setattr(view, "has_group", False),
        )
        handlers.update(dict.fromkeys(_BARRIERS, _barrier))
        handlers.update(dict.fromkeys(_BROADCASTS, _broadcast))
        handlers.update(dict.fromkeys(_EXCHANGES, _exchange))
        handlers.update(dict.fromkeys(_GROUP_CONSTRUCTORS, _refuse_group))
        patch(_FUNCTIONAL_MODULE, {name: _for_program(view, name, _refuse_exchange) for name in _FUNCTIONAL_EXCHANGES})
        wrapper = _for_program(view, "DistributedDataParallel", _refuse_wrapper)
        patch("torch.nn.parallel.distributed", {"DistributedDataParallel.__init__": wrapper})
    elif isinstance(view, GroupView):
        handlers.update(get_rank=_get_rank_in_group, get_world_size=_get_size_in_group)
        handlers.update(dict.fromkeys(_BROADCASTS, _broadcast_in_group))
        handlers.update(dict.fromkeys(_EXCHANGES, _exchange_in_group))
    patch(_MODULE, {name: _for_program(view, name, handler) for name, handler in handlers.items()})


def _for_program(view: View, name: str, handler: Callable[[Any, _Call], Any]) -> Substitute:
    def substitute(original: Any, /, *args: Any, **kwargs: Any) -> Any:
        frame = callers.find_caller()
        if not (callers.is_program(frame) or view.is_model(frame)):
            return original(*args, **kwargs)
        return handler(view, _Call(name, original, args, kwargs, frame))

    return substitute


def _get_backend(view: ReplicaView, call: _Call) -> str:
    import torch

    return torch.distributed.Backend.NCCL if torch.cuda.is_available() else torch.distributed.Backend.GLOO


def _barrier(view: ReplicaView, call: _Call) -> _CompletedWork | None:
    # In a step, a process may compute several shards in turn. After training, only the first rank is left.
    if view.shard is None and view.phase != AFTER_TRAINING:
        _open_barrier().wait(call.name)
    return call.completed()


def _broadcast(view: ReplicaView, call: _Call) -> _CompletedWork | None:
    """Gives the other ranks the value that the first one has before training."""
    arguments = call.arguments()
    is_from_first = not (arguments["src"] or arguments.get("group_src"))
    if view.num_replicas == 1 or (is_from_first and view.phase == AFTER_TRAINING):
        return call.completed()
    if not is_from_first or view.phase != BEFORE_TRAINING or view.shard is not None:
        reason = _IN_STEP if view.shard is not None else "only rank 0 can send a value, and only before training"
        view.refuse(call.name, callers.describe(call.frame), reason)
    barrier = _open_barrier()
    try:
        if "object_list" in arguments:
            arguments["object_list"][:] = barrier.broadcast(call.name, arguments["object_list"])
        else:
            tensor = arguments["tensor"].detach()
            tensor.copy_(barrier.broadcast(call.name, tensor.to("cpu", copy=True)))
    except ConnectionError as error:
        view.refuse(call.name, callers.describe(call.frame), str(error))
    return call.completed()


def _exchange(view: ReplicaView, call: _Call) -> _CompletedWork | None:
    name = call.name.rpartition(".")[2]
    if view.num_replicas == 1 and one_process.run(name, list(call.arguments().values())):
        return call.completed()
    if name == "all_reduce" and view.is_model(call.frame) and _is_sum(call):
        tensor = call.arguments()["tensor"]
        tensor.copy_(view.model_sums.sum(tensor, call.name, callers.describe(call.frame)))
        return call.completed()
    _refuse_exchange(view, call)


def _is_sum(call: _Call) -> bool:
    import torch

    return bool(call.arguments()["op"] == torch.distributed.ReduceOp.SUM)


def _refuse_exchange(view: ReplicaView, call: _Call) -> NoReturn:
    view.refuse(call.name, callers.describe(call.frame), _reason(view))


def _refuse_group(view: ReplicaView, call: _Call) -> None:
    view.refuse(call.name, callers.describe(call.frame), "the shards have no process group to divide")


def _refuse_wrapper(view: ReplicaView, call: _Call) -> None:
    view.refuse("DistributedDataParallel", callers.describe(call.frame), "Muster averages the gradients itself")


def _get_rank_in_group(view: GroupView, call: _Call) -> int:
    real = call.run_original()
    return view.rank(call.frame) if _has_default_group(call) else real


def _get_size_in_group(view: GroupView, call: _Call) -> int:
    real = call.run_original()
    return view.world_size(call.frame) if _has_default_group(call) else real


def _broadcast_in_group(view: GroupView, call: _Call) -> Any:
    return call.run_original() if view.shard is None else _exchange_in_group(view, call)


def _exchange_in_group(view: GroupView, call: _Call) -> Any:
    if _has_default_group(call):
        view.refuse(call.name, callers.describe(call.frame), "it would reach only one of the replica groups")
    return call.run_original()


def _has_default_group(call: _Call) -> bool:
    import torch

    return call.arguments().get("group") in (None, torch.distributed.group.WORLD)


def _reason(view: ReplicaView) -> str:
    if view.shard is not None:
        return _IN_STEP
    return "the ranks are not connected before training" if view.phase == BEFORE_TRAINING else _OUTSIDE_STEP


def _open_barrier() -> Any:
    from muster._loop.barrier import BARRIER

    BARRIER.open()
    return BARRIER
