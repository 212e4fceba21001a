"""The warning for a framework version that an adapter was not tested with."""

import logging
import re

from muster._host.launcher import starts_as_first_rank


def warn_if_untested(package: str, installed: str, oldest: str, newest: str) -> None:
    """Warn on rank 0 if ``installed`` is outside the tested range. Patch versions are not compared."""
    is_tested = _minor_version(oldest) <= _minor_version(installed) <= _minor_version(newest)
    if not is_tested and starts_as_first_rank():
        tested = oldest if oldest == newest else f"{oldest} and {newest}"
        logging.getLogger("muster").warning(
            f"warning: {package} {installed} is installed, but Muster's adapter uses its private APIs and was tested"
            f" only with {tested}; install a version in that range, or compare a few steps with the stock trainer"
        )


def _minor_version(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])
