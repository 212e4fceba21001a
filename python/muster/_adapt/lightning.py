"""Turns Lightning's ``Trainer`` and its subclasses into Muster's trainer when they are constructed."""

from collections.abc import Callable
from functools import cache, partial, wraps
from importlib import import_module
from types import ModuleType
from typing import Any, NoReturn

from muster._adapt import _internals as internals
from muster._adapt import ranks
from muster._host.startup import process_view, when_imported
from muster._origin import FRAMEWORKS
from muster._plan import launch_plan
from muster._warnings import refusal_error


def install(num_replicas: int) -> None:
    """Adapt each of Lightning's packages when it is imported."""
    for framework in FRAMEWORKS.values():
        if framework.get("adapt") == "lightning":
            when_imported(framework["trainer_module"], _adapt)


def _adapt(module: ModuleType) -> None:
    """Adapt the module that defines ``Trainer``. The adapter loads later, because it may be importing Lightning."""
    package = module.__name__.partition(".")[0]
    fabric = "lightning.fabric" if package == "lightning" else "lightning_fabric"
    rank_zero_only = import_module(f"{fabric}.utilities").rank_zero_only
    rank_zero_only.rank = 0 if launch_plan().is_first else 1
    internals.wrap_on_import(module.__name__, "Trainer.__init__", partial(_adapting, package=package))
    internals.wrap_on_import(fabric, "Fabric.__init__", _refusing)


def _adapting(constructor: Callable[..., None], package: str) -> Callable[..., None]:
    # `LightningCLI` reads the options from the signature, which `wraps` keeps.
    @wraps(constructor)
    def construct(self: Any, **options: Any) -> None:
        adapter = import_module(f"muster.{package}").Trainer
        if view := process_view():
            ranks.show_in_lightning(view, adapter, _module_type(package))
        if isinstance(self, adapter):
            constructor(self, **options)
        else:
            kind: type = type(self)
            self.__class__ = _adapted_class(kind, adapter)
            with adapter._constructing(self, options) as adjusted:
                constructor(self, **adjusted)

    return construct


def _module_type(package: str) -> type:
    return import_module("lightning.pytorch" if package == "lightning" else package).LightningModule


@cache
def _adapted_class(kind: type, adapter: type) -> type:
    """Return ``kind`` as if it were derived from the adapter, so that its overrides keep their precedence."""
    if issubclass(adapter, kind):
        return adapter
    return type(kind.__name__, (kind, adapter), {"__module__": kind.__module__})


def _refusing(constructor: Callable[..., None]) -> Callable[..., None]:
    @wraps(constructor)
    def refuse(*_: object, **__: object) -> NoReturn:
        raise refusal_error(
            "--adapt does not support Lightning Fabric, whose training loop belongs to the script; run without --adapt",
            NotImplementedError,
        )

    return refuse
