"""Fault-tolerant training for any PyTorch loop.

    run = muster.Run(model, optimizer, schedule)
    for step in run.steps(dataset, batch_size=64, epochs=10):
        for images, labels in step:
            F.cross_entropy(model(images), labels).backward()
        optimizer.step()
        schedule.step()

``python train.py`` trains in a single process. ``muster run --nproc 4 train.py`` trains on four ranks, like DDP with
four processes. If any rank is killed, training continues from the same step, with bitwise-identical results.

``muster.client`` submits jobs to a cluster, and does not need PyTorch.
"""

# The layout of this package. `_run` has the public class `Run`, and `_training` prepares the process on import. Each of
# these subpackages has an overview, and imports only from those after it: `_groups`, `_loop`, `_probe`, `_reduction`,
# `_checks`, `_state`, `_data`, `_scan`, `_trackers`, `_host`, `_replay`, `_tensors`, `_internals`. The adapters, such
# as `lightning` and `transformers`, build on `_adapter`. `_plan` tells how the process was started, and
# `_warnings` prints every warning and raises refusals. The rest are helpers.

from typing import TYPE_CHECKING

from muster._internals import frames as _frames
from muster._plan import launch_plan as _launch_plan

__all__ = ["Run", "Step", "Stream"]


if TYPE_CHECKING:
    from muster._training import Run, Step, Stream
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module 'muster' has no attribute {name!r}")
        from muster import _training

        return getattr(_training, name)

    # A plain `import muster` cannot be lazy, because it must seed before the program creates its model. The ranks of a
    # job need that seed whichever module they import first.
    if _launch_plan().job is not None or not _frames.is_importing("muster.client"):
        try:
            from muster._training import Run, Step, Stream
        except ModuleNotFoundError as error:
            # Without PyTorch, the client still works, and `muster.Run` raises this error.
            if error.name != "torch":
                raise
