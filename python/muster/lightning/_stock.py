"""Warns if a script trains with one of Lightning's own classes, which it may have taken for Muster's."""

from collections.abc import Callable
from functools import cache, wraps
from types import ModuleType
from typing import Any

from lightning.fabric import Fabric

from muster._plan import launch_plan
from muster._warnings import warn
from muster.lightning import _internals as internals
from muster.lightning._packages import PACKAGE
from muster.lightning._trainer import Trainer


def reexport(package: ModuleType, name: str) -> Any:
    """Return one of Lightning's names. A subpackage leads to the stock trainers, but also to harmless classes."""
    value = getattr(package, name)
    if (value is Fabric or isinstance(value, ModuleType)) and not launch_plan().adapted_replicas:
        _watch_stock_classes()
    return value


@cache
def _watch_stock_classes() -> None:
    internals.FABRIC_CONSTRUCTOR.wrap(_with_warning, name="Fabric")
    internals.STOCK_FIT.wrap(_with_warning, name=f"{internals.ROOT}.Trainer")


def _with_warning(method: Callable[..., object], name: str) -> Callable[..., object]:
    @wraps(method)
    def warn_and_call(self: object, *args: Any, **kwargs: Any) -> object:
        if not isinstance(self, Trainer):
            warn(
                f"{name} is Lightning's own class, also through muster.{PACKAGE}, and is not fault tolerant:"
                f" Muster does not save its state; use muster.{PACKAGE}.Trainer, or a loop with muster.Run",
                kind="speed",
            )
        return method(self, *args, **kwargs)

    return warn_and_call
