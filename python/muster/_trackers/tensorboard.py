"""Names the default TensorBoard folder after the job. With the time and the host, each process would get a curve."""

import os
from collections.abc import Callable
from functools import wraps
from typing import Any

from muster._internals import others
from muster._trackers.job import JOB


def patch_writer(module: object) -> None:
    """Patch the ``SummaryWriter`` of PyTorch or of tensorboardX."""
    others.summary_writer_patch(module).wrap(_with_default_folder)


def patch_transformers(module: object) -> None:
    """Patch the function that names the folder of a trainer, within its ``output_dir``."""
    if patch := others.log_folder_patch(module):
        patch.install(_default_folder)


def _default_folder() -> str:
    return os.path.join("runs", JOB.name)


def _with_default_folder(original: Callable[..., None]) -> Callable[..., None]:
    @wraps(original)
    def initialize(writer: object, log_dir: Any = None, comment: str = "", *args: Any, **kwargs: Any) -> None:
        folder = kwargs.pop("logdir", None) or log_dir or _default_folder() + comment
        original(writer, folder, comment, *args, **kwargs)

    return initialize
