"""Gives a job one run in its experiment tracker, across restarts, resumes and changes of the first rank.

- ``job``: the id from which every process of the job derives that of the run.
- ``wandb``, ``mlflow`` and ``tensorboard``: the patches, each applied once the program imports its library.
"""

from muster._host.startup import when_imported
from muster._plan import launch_plan
from muster._trackers import mlflow, tensorboard, wandb
from muster._trackers.job import JOB


def continue_runs() -> None:
    """Patch the trackers. A check or a replay must not write to the job's run, and is left alone."""
    if not JOB.name or launch_plan().sandbox_folder:
        return
    when_imported("wandb", wandb.patch)
    when_imported("mlflow.tracking.client", mlflow.patch)
    for name in ("torch.utils.tensorboard.writer", "tensorboardX.writer"):
        when_imported(name, tensorboard.patch_writer)
    for name in ("transformers.training_args", "transformers.integrations.integration_utils"):
        when_imported(name, tensorboard.patch_transformers)
