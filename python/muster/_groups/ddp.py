"""Makes the results of ``DistributedDataParallel`` independent of the age of a process.

DDP rearranges its buckets after its first backward pass. The order of a sum over three or more members depends on an
element's place in its bucket, so a restarted group would round differently. See ADR 88.
"""

import gc
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from muster._checks.warnings import Warnings
from muster._groups.state import GroupState
from muster._internals import ddp
from muster._serialize import dumps
from muster._tensors.dtensor import is_dtensor


class DdpWrappers:
    """The wrappers around a run's parameters, whether or not they were passed to it."""

    def __init__(self, state: GroupState, warnings: Warnings) -> None:
        self._state = state
        self._warnings = warnings
        self._indices = {id(parameter): index for index, (_, parameter) in enumerate(state.parameters)}
        # The parameters that each wrapper's reducer averages.
        self._reduced: weakref.WeakKeyDictionary[DistributedDataParallel, list[Tensor]] = weakref.WeakKeyDictionary()
        self._num_checked_hooks = 0

    def __bool__(self) -> bool:
        return bool(self._reduced)

    def install(self, patches: ExitStack) -> None:
        """Prepare the existing wrappers, and any that is created until ``patches`` is closed. This is a collective."""
        if self._state.fsdp.modules and all(is_dtensor(parameter) for _, parameter in self._state.parameters):
            return
        # A discarded wrapper may still exist on only some members.
        gc.collect()
        found = [value for value in gc.get_objects() if issubclass(type(value), DistributedDataParallel)]
        for wrapper in sorted(found, key=self._parameter_indices):
            self._prepare(wrapper)
        original = ddp.CONSTRUCTOR.current()

        def construct(wrapper: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
            original(wrapper, *args, **kwargs)
            self._prepare(wrapper)

        patches.enter_context(ddp.CONSTRUCTOR.installed(construct))

    def forget_last_pass(self) -> None:
        """Have the next forward pass broadcast the buffers, as it would in a new process."""
        for wrapper in self._reduced:
            wrapper.require_forward_param_sync = True

    @contextmanager
    def micro_batch(self) -> Iterator[None]:
        """Return a context after which the gradients are averaged, even under ``no_sync``. The caller takes them."""
        self.forget_last_pass()
        hooks = (hook for wrapper in self._reduced for hook in ddp.communication_hooks.get(wrapper, []))
        states = [state for _, state in hooks]
        unchecked = states if len(states) != self._num_checked_hooks else []
        self._num_checked_hooks = len(states)
        before = list(map(_describe, unchecked))
        yield
        for wrapper, reduced in self._reduced.items():
            if not wrapper.require_forward_param_sync:
                ddp.reduce_gradients(wrapper, reduced)
        if before != list(map(_describe, unchecked)):
            self._warnings.refuse(
                "stateful-hook",
                "a communication hook of DistributedDataParallel changes its state in the backward pass, as PowerSGD"
                " does, and a failure would lose that state; use a hook without one, such as bf16_compress_hook",
            )

    def _parameter_indices(self, wrapper: DistributedDataParallel) -> list[int]:
        return [self._indices[id(each)] for each in wrapper.parameters() if id(each) in self._indices]

    def _prepare(self, wrapper: DistributedDataParallel) -> None:
        if not self._parameter_indices(wrapper):
            return
        if wrapper.mixed_precision is not None:
            raise ValueError(
                "a replica group does not support the mixed_precision argument of DistributedDataParallel; use"
                " torch.autocast"
            )
        self._reduced[wrapper] = reduced = ddp.reduced_parameters(wrapper) if ddp.has_reducer(wrapper) else []
        if reduced and (wrapper.static_graph or not wrapper.find_unused_parameters):
            ddp.freeze_buckets(wrapper, reduced)


def _describe(state: object) -> list[bytes]:
    """Serialize the parts of a hook's state that are data, unlike its process group."""
    names = [*getattr(state, "__slots__", ()), *getattr(state, "__dict__", ())]
    values = [getattr(state, name, None) for name in names]
    if isinstance(state, dict):
        values += state.values()
    else:
        values += state if isinstance(state, list | tuple) else [state]
    described = []
    for value in values:
        # Pickling calls the value's own code, which may raise anything.
        with suppress(Exception):
            described.append(dumps(value))
    return described
