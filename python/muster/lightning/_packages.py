"""Tells whether a script uses ``lightning`` or ``pytorch_lightning``. Installing the former installs both."""

import sys
from collections.abc import Mapping
from typing import Any

from lightning.pytorch import LightningModule

_STANDALONE = "pytorch_lightning"

# The package that this copy of the adapter is for.
PACKAGE = LightningModule.__module__.partition(".")[0]


def needs_standalone_trainer(options: Mapping[str, Any]) -> bool:
    """Return whether a trainer's callbacks and loggers, or else the script's modules, are from the other package."""
    if PACKAGE == _STANDALONE or _STANDALONE not in sys.modules:
        return False
    lists = [value if isinstance(value, list | tuple) else [value] for value in options.values()]
    packages = {package_of(part) for parts in lists for part in parts} - {None}
    if packages:
        return packages == {_STANDALONE}
    return _has_user_subclass(sys.modules[_STANDALONE].LightningModule) and not _has_user_subclass(LightningModule)


def package_of(value: object) -> str | None:
    """Return the one of the two packages that an object's class derives from."""
    packages = (base.__module__.partition(".")[0] for base in type(value).__mro__)
    return next((package for package in packages if package in ("lightning", _STANDALONE)), None)


def _has_user_subclass(base: Any) -> bool:
    package = base.__module__.partition(".")[0]
    return any(
        each.__module__.partition(".")[0] != package or _has_user_subclass(each) for each in base.__subclasses__()
    )
