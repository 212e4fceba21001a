"""Combines the results that several members report for the same samples, so that each value counts once."""

import hashlib
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor

from muster._results import Results


class SliceReport(NamedTuple):
    """One member's results for a slice."""

    number: int
    # The member's `GroupState.stage`. Indices of parameters are valid only within a stage.
    stage: int
    digest: bytes
    # The encoded `Results` of its micro-batches.
    payload: bytes


@dataclass
class Mean:
    """The inputs of an update."""

    # This member's part of the mean gradient of each trained parameter.
    tensors: list[Tensor]
    # The results of each slice's micro-batches.
    slices: list[list[Results]]
    # The digest of the step's samples.
    digest: bytes
    # The new values of the buffers that the shards have changed, and the increases of the counters, by name.
    buffers: dict[str, Tensor]


def merge_reports(reports: list[Any], num_slices: int, stage: int) -> tuple[list[list[Results]], bytes]:
    """Return the results of each slice, and the digest of all samples. A value comes from its lowest position."""
    merged: dict[int, tuple[bytes, list[Results]]] = {}
    own: dict[int, Results] = {}
    for report in map(SliceReport._make, reports):
        results = Results.decode(report.payload)
        digest, known = merged.setdefault(report.number, (report.digest, results))
        if digest != report.digest or len(known) != len(results):
            raise RuntimeError(
                "members with the same coordinate in data_mesh have read different samples; the data and its order must"
                " not depend on the rank"
            )
        for target, source in zip(known, results, strict=True):
            _merge(target, source)
        if report.stage == stage:
            known[-1].without_gradient = results[-1].without_gradient
            known[-1].frozen = results[-1].frozen
            own[report.number] = known[-1]
    # A member with its own experts gets the other coordinates' slices only with indices of other parameters.
    if others := merged.keys() - own.keys():
        unused = sorted(set.intersection(*(set(last.without_gradient) for last in own.values())))
        for number in others:
            _, known = merged[number]
            known[-1].without_gradient = unused
            known[-1].frozen = own[min(own)].frozen
    digests, slices = zip(*(merged[number] for number in range(num_slices)), strict=True)
    return list(slices), hashlib.sha256(b"".join(digests)).digest()


def _merge(target: Results, source: Results) -> None:
    if target.weight != source.weight:
        raise RuntimeError(
            f"members with the same samples have the weights {target.weight:g} and {source.weight:g}; call step.weigh"
            " with the same number on all of them, including every stage of a pipeline"
        )
    for field in (
        "metrics",
        "sums",
        "gathered",
        "warnings",
        "norms",
        "gradient_factors",
        "buffer_masks",
        "own_checksums",
    ):
        for name, value in getattr(source, field).items():
            getattr(target, field).setdefault(name, value)
    for field in ("not_finite", "denominators", "stop", "experiment", "unsaved"):
        setattr(target, field, getattr(target, field) or getattr(source, field))
