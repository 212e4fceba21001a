"""Makes the collectives of an update sum in the order of the ranks, whatever order their backend would choose.

Groups with different topologies would otherwise get different gradient norms, for example, and then different weights.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from muster._internals import operators, sharding

# The names of the arguments with the terms, in the operators of all-reduce, reduce and reduce-scatter.
_INPUTS = ("input", "inputs", "input_tensor", "input_tensors", "tensors")
_PIECE_ELEMENTS = 1 << 22


@contextmanager
def summing_in_order() -> Iterator[None]:
    """Return a context in which reductions add in the order of the ranks."""
    # Under a dispatch mode, compiled functions run eagerly anyway, but those with `fullgraph=True` would raise.
    with torch.compiler.set_stance("force_eager"), _OrderedSums():
        yield


class _OrderedSums(operators.TorchDispatchMode):
    """Gives a reduction the total on its first rank, and zeros on the others. Their sum is the same in any order."""

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if any(issubclass(kind, DTensor) for kind in types):
            # DTensor then runs its collectives with this mode in effect.
            return NotImplemented
        call = sharding.summing_collective(func, args)
        if call is None:
            return func(*args, **(kwargs or {}))
        arguments = dict(call.arguments)
        name = next(name for name in _INPUTS if name in arguments)
        arguments[name] = _replace_terms(arguments[name], call.group, in_place=call.overwrites_input)
        return func(*arguments.values(), **(kwargs or {}))


def _replace_terms(terms: Any, group: dist.ProcessGroup, *, in_place: bool) -> Any:
    if not isinstance(terms, Tensor):
        return [_replace_terms(each, group, in_place=in_place) for each in terms]
    if not (terms.is_floating_point() or terms.is_complex()) or terms.numel() == 0:
        return terms
    result = terms.detach().clone(memory_format=torch.contiguous_format)
    for piece in result.view(-1).split(_PIECE_ELEMENTS):
        gathered = [torch.empty_like(piece) for _ in range(group.size())]
        dist.all_gather(gathered, piece, group=group)
        if group.rank() == 0:
            for term in gathered[1:]:
                piece.add_(term)
        else:
            piece.zero_()
    return terms.copy_(result) if in_place else result
