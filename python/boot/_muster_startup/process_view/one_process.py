"""The collectives of a process that is the only one. Each copies its input to its output, or does nothing."""

from __future__ import annotations

from typing import Any


def run(name: str, arguments: list[Any]) -> bool:
    """Carries out a function of ``torch.distributed``. Returns False if it needs another process."""
    first = arguments[0]
    second: Any = arguments[1] if len(arguments) > 1 else None
    if name == "all_gather":
        _copy(first[0], second)
    elif name == "gather":
        _copy(second[0], first)
    elif name in ("reduce_scatter", "scatter"):
        _copy(first, second[0])
    elif name == "all_to_all":
        _copy(first[0], second[0])
    elif name.endswith(("_single", "_tensor")):
        _copy(first, second)
    elif name == "all_gather_object":
        first[0] = second
    elif name == "gather_object":
        second[0] = first
    elif name == "scatter_object_list":
        first[0] = second[0]
    else:
        return name in ("all_reduce", "all_reduce_coalesced", "reduce")
    return True


def _copy(destination: Any, source: Any) -> None:
    destination.detach().copy_(source.detach().reshape(destination.shape))
