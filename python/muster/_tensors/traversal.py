"""Lists the submodules, parameters and buffers of a program's modules.

The methods of ``nn.Module`` are not reliable for this. An attribute can hide one, as ``buffers`` does in Megatron's
data-parallel wrapper, and an override can leave members out or take other arguments. These functions find every
registered member, in PyTorch's order. They also find those that an override of a ``named_*`` method adds.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, TypeVar

from torch import Tensor, nn

from muster._internals import pytorch

_Member = TypeVar("_Member")


def named_modules(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    seen: set[int] = set()
    pending = [(prefix, module)]
    while pending:
        path, current = pending.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        yield path, current
        below = [*pytorch.own_submodules(current).items(), *_listed_by_override(current, "named_modules", nn.Module)]
        pending += [(_join(path, name), child) for name, child in reversed(below) if child is not None]


def named_children(module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    return _unique(pytorch.own_submodules(module).items())


def named_parameters(module: nn.Module, prefix: str = "", recurse: bool = True) -> Iterator[tuple[str, nn.Parameter]]:
    return _named_tensors(module, "named_parameters", pytorch.own_parameters, prefix, recurse)


def named_buffers(module: nn.Module, prefix: str = "", recurse: bool = True) -> Iterator[tuple[str, Tensor]]:
    return _named_tensors(module, "named_buffers", pytorch.own_buffers, prefix, recurse)


def modules(module: nn.Module) -> Iterator[nn.Module]:
    return (each for _, each in named_modules(module))


def children(module: nn.Module) -> Iterator[nn.Module]:
    return (each for _, each in named_children(module))


def parameters(module: nn.Module, recurse: bool = True) -> Iterator[nn.Parameter]:
    return (each for _, each in named_parameters(module, recurse=recurse))


def buffers(module: nn.Module, recurse: bool = True) -> Iterator[Tensor]:
    return (each for _, each in named_buffers(module, recurse=recurse))


def state_dict(module: nn.Module, **options: Any) -> Mapping[str, Any]:
    """Return the result of the module's own method, or of PyTorch's if the former has another signature."""
    own = module.state_dict(**options) if _accepts(module.state_dict, **options) else None
    return own if isinstance(own, Mapping) else nn.Module.state_dict(module, **options)


def _named_tensors(
    module: nn.Module, method: str, own: Callable[[nn.Module], Mapping[str, Any]], prefix: str, recurse: bool
) -> Iterator[tuple[str, Any]]:
    owners = named_modules(module) if recurse else [("", module)]
    registered = ((_join(path, name), tensor) for path, owner in owners for name, tensor in own(owner).items())
    # An override's names come first, because a wrapper may remove its own prefix from them.
    listed = _listed_by_override(module, method, Tensor) if recurse else []
    return ((_join(prefix, name), tensor) for name, tensor in _unique(chain(listed, registered)))


def _listed_by_override(module: nn.Module, method: str, kind: type[_Member]) -> list[tuple[str, _Member]]:
    """Return the named members that a module lists, if it has its own version of a method with that purpose."""
    override: Any = getattr(module, method)
    if getattr(override, "__func__", None) is getattr(nn.Module, method) or not _accepts(override):
        return []
    result = override()
    pairs = (item for item in result if isinstance(item, tuple)) if isinstance(result, Iterable) else ()
    return [pair for pair in pairs if len(pair) == 2 and isinstance(pair[1], kind)]


def _accepts(function: Any, **options: Any) -> bool:
    try:
        inspect.signature(function).bind(**options)
    except TypeError:
        return False
    return True


def _unique(named: Iterable[tuple[str, _Member | None]]) -> Iterator[tuple[str, _Member]]:
    # The values keep the members alive, so that no other object gets the same id.
    seen: dict[int, _Member] = {}
    for name, member in named:
        if member is not None and id(member) not in seen:
            seen[id(member)] = member
            yield name, member


def _join(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name
