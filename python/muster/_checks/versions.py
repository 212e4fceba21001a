"""The warnings for versions of PyTorch and of frameworks that Muster was not tested with."""

import functools
import re

import torch

from muster._host.relaunch import is_relaunch_expected
from muster._plan import launch_plan
from muster._warnings import warn

_OLDEST_TORCH = "1.13"
_OLDEST_TORCH_FOR_GROUPS = "2.13"
_NEWEST_TORCH = "2.16"


@functools.cache
def warn_if_torch_is_untested() -> None:
    """Warn once on rank 0 if PyTorch is outside the tested range."""
    if not launch_plan().is_first or is_relaunch_expected():
        return
    if launch_plan().is_in_group:
        subject = "Muster's replica groups were"
        oldest = _OLDEST_TORCH_FOR_GROUPS
    else:
        subject = "Muster was"
        oldest = _OLDEST_TORCH
    if not _is_in_range(torch.__version__, oldest, _NEWEST_TORCH):
        warn(
            f"PyTorch {torch.__version__} is installed, but {subject} tested only with {oldest} to"
            f" {_NEWEST_TORCH}; install a version in that range, or compare a few steps with plain PyTorch",
            kind="unknowable",
        )


def warn_if_untested(package: str, installed: str, oldest: str, newest: str) -> None:
    """Warn on rank 0 if ``installed`` is outside the tested range."""
    if not _is_in_range(installed, oldest, newest) and launch_plan().is_first:
        tested = oldest if oldest == newest else f"{oldest} and {newest}"
        warn(
            f"{package} {installed} is installed, but Muster's adapter uses its private APIs and was tested"
            f" only with {tested}; install a version in that range, or compare a few steps with the original trainer",
            kind="unknowable",
        )


def _is_in_range(installed: str, oldest: str, newest: str) -> bool:
    """Compare versions without their patch numbers."""
    return _minor_version(oldest) <= _minor_version(installed) <= _minor_version(newest)


def _minor_version(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])
