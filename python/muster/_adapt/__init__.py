"""``muster run --adapt``: adds an adapter to a framework's own trainer when the program constructs it. See ADR 61.

- ``transformers`` and ``lightning`` patch the frameworks' constructors. ``trainers`` builds the classes of the former.
- ``axolotl`` and ``llamafactory`` are the profiles of those tools. ``legacy_dpo`` serves the latter.
"""

from functools import cache
from importlib import import_module
from types import ModuleType

from muster._adapt import axolotl, llamafactory, transformers
from muster._host.startup import when_imported


@cache
def install(package: str) -> None:
    """Adapt a library. The rank's import hook calls this once the program has imported its top-level package."""
    match package:
        case "transformers":
            transformers.install()
        case "lightning":
            when_imported("lightning.pytorch.trainer.trainer", _install_lightning)
        case "pytorch_lightning":
            when_imported("pytorch_lightning.trainer.trainer", _install_lightning)
        case "axolotl":
            axolotl.install()
        case "llamafactory":
            llamafactory.install()


def _install_lightning(module: ModuleType) -> None:
    import_module("muster._adapt.lightning").install(module)
