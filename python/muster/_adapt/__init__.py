"""``muster run --adapt``: adds an adapter to a framework's own trainer when the program constructs it. See ADR 61.

- ``transformers`` and ``lightning`` patch the frameworks' constructors. ``trainers`` builds the classes of the former.
- ``axolotl`` and ``llamafactory`` are the profiles of those tools. ``legacy_dpo`` serves the latter.
- ``ranks`` and ``gathers`` show the program one process for each shard, in the frameworks' terms. See ADR 75.
"""

from functools import cache
from importlib import import_module
from types import ModuleType

from muster._adapt import axolotl, llamafactory, ranks, transformers
from muster._host.startup import process_view, when_imported
from muster._plan import launch_plan


@cache
def install(package: str) -> None:
    """Adapt a library. The rank's import hook calls this once the program has imported its top-level package."""
    num_replicas = launch_plan().adapted_replicas
    assert num_replicas, "the hook is installed only with --adapt"
    match package:
        case "transformers":
            transformers.install(num_replicas)
            if view := process_view():
                ranks.install_for_transformers(view)
        case "lightning":
            when_imported("lightning.pytorch.trainer.trainer", _install_lightning)
        case "pytorch_lightning":
            when_imported("pytorch_lightning.trainer.trainer", _install_lightning)
        case "axolotl":
            axolotl.install(num_replicas)
        case "llamafactory":
            llamafactory.install(num_replicas)


def _install_lightning(module: ModuleType) -> None:
    import_module("muster._adapt.lightning").install(module)
