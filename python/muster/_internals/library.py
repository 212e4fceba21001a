"""Declares what Muster needs from a library beyond its public API, and reports what is missing.

A declaration that names its class or module is verified at once, and so on import. The others are verified when they
are used, so that a program is not refused because of a feature that it does not use.
"""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Generic, TypeVar

_Value = TypeVar("_Value")


class Library:
    """A library, identified by the name of its top-level package."""

    def __init__(self, package: str) -> None:
        self._package = package

    def find(self, module: str, name: str) -> Any:
        """Import a name from one of the library's modules."""
        try:
            owner = import_module(module)
        except ModuleNotFoundError as error:
            if not f"{module}.".startswith(f"{error.name}."):
                raise
            raise self._error(module) from error
        return self.get(owner, name)

    def get(self, owner: object, name: str) -> Any:
        """Return an attribute of one of the library's objects."""
        try:
            return getattr(owner, name)
        except AttributeError as error:
            if error.name not in (name, None):
                # A property has failed for a reason of its own.
                raise
            raise self.missing(owner, name) from error

    def require(self, owner: object, *names: str) -> None:
        """Verify that a module, a class or an object has the given attributes."""
        for name in names:
            self.get(owner, name)

    def require_fields(self, owner: type, *names: str) -> None:
        """Verify that the instances of a class have the given attributes."""
        for name in names:
            if not _may_have_field(owner, name):
                raise self.missing(owner, name)

    def field(self, name: str, of: type | None = None) -> "Field[Any]":
        """Declare an attribute of instances."""
        if of is not None:
            self.require_fields(of, name)
        return Field(self, name, is_verified=of is not None)

    def method(self, name: str, of: type | None = None) -> Callable[..., Any]:
        """Declare a method. The result takes the instance as its first argument, and respects overrides."""
        if of is not None:
            self.require(of, name)
        return lambda owner, /, *args, **kwargs: self.get(owner, name)(*args, **kwargs)

    def function(self, name: str, of: object) -> Callable[..., Any]:
        """Declare a module's function. Each call looks it up, because another library may patch it."""
        self.require(of, name)
        return lambda *args, **kwargs: getattr(of, name)(*args, **kwargs)

    def patch(self, name: str, of: object) -> "Patch":
        """Declare a function or a property that Muster replaces."""
        self.require(of, name)
        return Patch(of, name)

    def missing(self, owner: object, name: str) -> ImportError:
        """Return the error for an attribute that ``owner`` lacks."""
        owner_name = getattr(owner, "__name__", type(owner).__name__)
        return self._error(f"{owner_name}.{name}")

    def _error(self, name: str) -> ImportError:
        version = getattr(sys.modules.get(self._package), "__version__", "(unknown version)")
        return ImportError(
            f"{self._package} {version} does not have {name}, which Muster needs; install a tested version of"
            f" {self._package} (see docs/reference/frameworks.md), or upgrade Muster"
        )


class Field(Generic[_Value]):
    """A private attribute. ``field(owner)`` reads it, and ``field.set(owner, value)`` writes it."""

    def __init__(self, library: Library, name: str, is_verified: bool) -> None:
        self.name = name
        self._library = library
        self._is_verified = is_verified

    def __call__(self, owner: object) -> _Value:
        return self._library.get(owner, self.name)

    def exists(self, owner: object) -> bool:
        """Return whether ``owner`` has the attribute."""
        return hasattr(owner, self.name)

    def get(self, owner: object, default: _Value) -> _Value:
        """Read the attribute of an object that may not have it."""
        return getattr(owner, self.name, default)

    def set(self, owner: object, value: _Value) -> None:
        """Write the attribute. A plain assignment would go unnoticed by a library that has renamed it."""
        if not (self._is_verified or self.exists(owner)):
            self._library.require_fields(type(owner), self.name)
        setattr(owner, self.name, value)


class Patch:
    """An attribute of a module or a class that Muster replaces."""

    def __init__(self, owner: object, name: str) -> None:
        self._owner = owner
        self._name = name

    def current(self) -> Any:
        """Return the value that is installed now."""
        # `getattr` unwraps the method of an extension class, which could then not be put back.
        return vars(self._owner).get(self._name) or getattr(self._owner, self._name)

    def install(self, value: object) -> None:
        """Replace the value."""
        setattr(self._owner, self._name, value)

    def wrap(self, decorator: Callable[..., object], **options: object) -> None:
        """Replace the value with ``decorator(value, **options)``."""
        self.install(decorator(self.current(), **options))

    @contextmanager
    def installed(self, value: object) -> Iterator[None]:
        """Replace the value within a block."""
        original = self.current()
        self.install(value)
        try:
            yield
        finally:
            self.install(original)


@cache
def _may_have_field(owner: type, name: str) -> bool:
    """Search the source of a class and its bases for a name. Creating a trainer to look would have side effects."""
    if hasattr(owner, name):
        return True
    for base in owner.__mro__:
        path = getattr(sys.modules.get(base.__module__), "__file__", None)
        if path is None:
            continue
        try:
            source = Path(path).read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError):
            # The library is zipped or compiled. Reading the field still verifies it.
            return True
        if re.search(rf"\.{name}\b", source):
            return True
    return False
