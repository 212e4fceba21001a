"""``--adapt`` for torchtitan 0.5. Apart from this file, it uses only Muster's public API. See ADR 90.

Each replica group runs the stock trainer with the layout of one shard, and takes itself for the whole job. Only
``forward_backward`` is replaced. It leaves each member with what it would have accumulated by computing its slice of
every shard, so the stock clipping, hooks, update and logging need no change.

- ``trainer``: the loop. ``compute``: the inner loop.
- ``support``: the refusals, and the configuration of one group.
- ``data``, ``validation``, ``checkpoints`` and ``logs``: the parts that span all groups, or that only the first does.
"""

import sys
from importlib import import_module
from types import ModuleType

from muster._host.startup import when_imported


def install(num_shards: int) -> None:
    """Adapt torchtitan's trainer once the program imports it."""

    def adapt(_: ModuleType) -> None:
        version = sys.modules["torchtitan"].__version__
        if not version.startswith("0.5."):
            raise SystemExit(
                f"error: --adapt supports torchtitan 0.5, not {version}; install that version, or use `muster run"
                " --torchrun` in place of --adapt, which restarts from torchtitan's last checkpoint"
            )
        import_module(f"{__name__}.trainer").install(num_shards)

    when_imported("torchtitan.trainer", adapt)
