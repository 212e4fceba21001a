"""The interface of a test suite, and the options of a run."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from enum import IntEnum, StrEnum

# The suites to run, each with the arguments that select its tests. No arguments select them all.
Selection = dict[str, list[str]]


class Tier(IntEnum):
    """A set of tests. Each tier includes those before it."""

    DEFAULT = 0
    CI = 1
    FULL = 2

    def __str__(self) -> str:
        return self.name.lower()


class Versions(StrEnum):
    """The versions of the Python packages under test."""

    NEWEST = "newest"
    OLDEST = "oldest"
    UNPINNED = "unpinned"


@dataclass(frozen=True)
class Options:
    tier: Tier
    versions: Versions
    allows_skips: bool
    # Passed on to the suite's own tool, such as pytest.
    arguments: list[str]


@dataclass(frozen=True)
class Test:
    """A test, and the first tier that runs it. ``location`` is its file, or the folder of its crate."""

    location: str
    name: str
    tier: Tier


@dataclass(frozen=True)
class Suite(ABC):
    """Tests that run together. ``tier`` is the first tier that runs any of them."""

    name: str
    tier: Tier
    summary: str

    @abstractmethod
    def run(self, options: Options) -> None:
        """Run the tests, or raise ``Failure``."""

    @abstractmethod
    def tests(self) -> list[Test]:
        """List the tests of all tiers."""
