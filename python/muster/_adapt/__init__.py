"""``muster run --adapt``: adds an adapter to a framework's own trainer when the program constructs it. See ADR 61.

- ``transformers`` and ``lightning`` patch the frameworks' constructors. ``trainers`` builds the classes of the former.
- ``torchtitan`` is a whole adapter, which has no use without ``--adapt``.
- ``axolotl`` and ``llamafactory`` are the profiles of those tools. ``legacy_dpo`` serves the latter.
- ``ranks`` and ``gathers`` show the program and its model one process for each shard, in the frameworks' terms. See
  ADR 75.
"""

from functools import cache
from importlib import import_module

from muster._origin import FRAMEWORKS
from muster._plan import launch_plan


def install(package: str) -> None:
    """Adapt a library. The rank's import hook calls this once the program has imported its top-level package."""
    _install_once(FRAMEWORKS[package]["adapt"])


@cache
def _install_once(module: str) -> None:
    num_replicas = launch_plan().adapted_replicas
    assert num_replicas, "the hook is installed only with --adapt"
    import_module(f"{__name__}.{module}").install(num_replicas)
