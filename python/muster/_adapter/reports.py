"""Compares the attributes of all ranks, and describes why a trainer cannot restore one."""

from collections.abc import Mapping

from muster._adapter.store import Entry
from muster._scan.findings import Finding, Findings, Problem
from muster._scan.owners import Attribute

DIFFERS = Problem(
    "differ{s} between ranks, so a restarted process may get another rank's value",
    "change {them} alike on every rank",
)
PER_BATCH = Problem(
    "change{s} while a rank reads or computes its own batches, so {it} depend{s} on which batches that rank saw, and"
    " {is} not saved",
    "change {them} in a hook that runs on every rank, and draw random numbers from the global generators",
)
UNSERIALIZABLE = Problem(
    "{has} changed to a value that cannot be saved, so {it} start{s} over in a restarted process",
    "use numbers, strings, tensors, lists, dicts, or objects that exist when training begins",
)
UNRESTORABLE = Problem(
    "{has} changed inside an object that cannot be restored, so {it} start{s} over in a restarted process",
    "keep {them} in an attribute of the model, a callback or the dataset",
)
GUARD = Problem(
    "{was} set together with an attribute that is not saved, so both start over in a restarted process",
    "store {them} as a number instead of a bool",
)
CACHE_LENGTH = Problem(
    "{has} changed to the new length of a buffer that is not persistent, so both start over in a restarted process",
    "register the buffer with its final length",
)
TOO_LARGE = Problem(
    "{has} changed, but {is} too large to be saved, so {it} start{s} over in a restarted process",
    "pass a larger reserve_bytes to the trainer",
)
UNKNOWN = Problem(
    "{was} saved with an object that this process does not have, so {it} start{s} over",
    "create the same objects in every process",
)
STALE_IN_WORKERS = Problem(
    "{has} changed during an epoch, which loader processes see only in the next epoch or after a restart",
    "change {them} between epochs, or use no loader processes",
)

# The checksums of a rank's attributes, and the findings that it has not sent yet.
Summary = tuple[dict[Attribute, int], list[Finding]]


class RankComparison:
    """Finds the attributes that differ between ranks, and sends each rank's findings to the one that prints."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self.differing: set[Attribute] = set()

    def summary(self, entries: Mapping[Attribute, Entry]) -> Summary:
        """Return this rank's part of a comparison."""
        digests = {attribute: entry.digest() for attribute, entry in entries.items() if attribute not in self.differing}
        return digests, self._findings.unsent

    def compare(self, summaries: list[Summary], entries: Mapping[Attribute, Entry]) -> None:
        """Add the findings of all ranks, and the attributes that differ between them."""
        self._findings.receive(finding for _, findings in summaries for finding in findings)
        for attribute in sorted({attribute for digests, _ in summaries for attribute in digests}):
            if len({digests.get(attribute) for digests, _ in summaries}) > 1:
                self.differing.add(attribute)
                if attribute in entries and entries[attribute].kind not in ("unsaved", "clock"):
                    self._findings.add(attribute, DIFFERS)
