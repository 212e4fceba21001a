"""Finds the overrides and patches of a framework's methods. An adapter must not skip them silently."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import partial, partialmethod


@dataclass(frozen=True)
class Replacement:
    """A method that does not come from the framework."""

    name: str
    # The instance or the class that has the method.
    owner: object
    # The module whose code it runs, or None if that is unknown.
    module: str | None

    @property
    def package(self) -> str | None:
        """The top-level package of ``module``."""
        return self.module and self.module.partition(".")[0]

    def __str__(self) -> str:
        owner = self.owner if isinstance(self.owner, type) else type(self.owner)
        origin = {None: "generated code", "__main__": "the script"}.get(self.module, self.module)
        return f"{owner.__name__}.{self.name} (from {origin})"


def find_replacements(instance: object, names: Collection[str], packages: Collection[str]) -> Iterator[Replacement]:
    """Yield the named methods of an object and of all its classes that come neither from ``packages`` nor Muster."""
    for owner in (instance, *type(instance).__mro__):
        attributes = getattr(owner, "__dict__", {})
        for name in sorted(attributes.keys() & names):
            for module in _modules_of(attributes[name], packages):
                replacement = Replacement(name, owner, module)
                if replacement.package not in (*packages, "muster"):
                    yield replacement
                    break


def _modules_of(value: object, packages: Collection[str]) -> Iterator[str | None]:
    """Yield the module of each layer of a callable. ``__module__`` is unreliable, as ``functools.wraps`` copies it."""
    if isinstance(value, partial | partialmethod):
        yield from _modules_of(value.func, packages)
    elif isinstance(value, property):
        yield from _modules_of(value.fget, packages)
    elif hasattr(value, "__func__"):
        yield from _modules_of(value.__func__, packages)
    elif hasattr(value, "__code__") and hasattr(value, "__globals__"):
        module = value.__globals__.get("__name__") or ""
        # Some libraries edit a method's source, and execute it in the framework's own module.
        is_generated = value.__code__.co_filename.startswith("<") and module.partition(".")[0] in packages
        # Frameworks use such decorators as `torch.no_grad` and `contextmanager` themselves.
        is_decorator = hasattr(value, "__wrapped__") and module.partition(".")[0] in ("torch", "contextlib")
        if not is_decorator:
            yield None if is_generated else module or None
        if hasattr(value, "__wrapped__"):
            yield from _modules_of(value.__wrapped__, packages)
    else:
        yield type(value).__module__
