"""Asks the rank whether a step has a loss spike, and whether to skip its update.

The rank has the detector (``muster_training::spike``). The program keeps the detector's history, so that it can be part
of the training state.
"""

import math
import zlib
from collections.abc import Callable, Sequence
from typing import Any

from muster._host.rank import Endpoint
from muster._results import Results

# The maximum number of sample indices that are reported for a shard.
_MAX_SAMPLES = 256
# The maximum number of kinds of steps with a history, which takes space in the state.
_MAX_HISTORIES = 64


class SpikeCheck:
    """The program's side of spike detection. ``position`` is the dictionary of that name in the run's state."""

    def __init__(self, host: Endpoint, position: dict[str, Any]) -> None:
        self._host = host
        self._position = position
        policy = host.skip_policy or {}
        self.skips_spikes = bool(policy.get("skips_spikes"))
        self.may_skip = self.skips_spikes or bool(policy.get("steps"))
        self._unsaved_histories: dict[int, Any] = {}

    def verdict(
        self, step: int, kind: object, shards: list[dict[str, float | None]], rows: Callable[[int], list[int]]
    ) -> dict[str, Any]:
        """Return the rank's ``Verdict`` on a step, which is compared with earlier ones of the same ``kind``."""
        if self._host.skip_policy is None:
            return {}
        if self.skips_spikes:
            histories = self._position.setdefault("spikes", {})
        else:
            self._position.pop("spikes", None)
            histories = self._unsaved_histories
        key = zlib.crc32(repr(kind).encode())
        query = {"step": step, "history": histories.pop(key, None), "shards": shards}
        histories[key], verdict = self._host.check_step(query)
        if len(histories) > _MAX_HISTORIES:
            del histories[next(iter(histories))]
        if verdict["spike"]:
            for outlier in verdict["spike"]["shards"]:
                samples = rows(outlier["shard"])
                outlier.update(num_samples=len(samples), samples=samples[:_MAX_SAMPLES])
        return verdict


def shard_values(results: Sequence[Results], unit_weight: float) -> dict[str, float | None]:
    """Return a shard's weight, mean loss and gradient norm. Its gradient was scaled by its weight / ``unit_weight``."""
    weight = loss = loss_weight = 0.0
    norms: list[float] = []
    for result in results:
        weight += result.weight
        norms += [norm / (result.loss_scale or 1) for norm in result.norms.values()]
        if result.weight and "loss" in result.metrics:
            loss += result.metrics["loss"] * result.weight
            loss_weight += result.weight
    return {
        "weight": weight,
        "loss": _for_json(loss / loss_weight) if loss_weight else None,
        "grad_norm": _for_json(math.hypot(*norms) * unit_weight / weight) if norms and weight else None,
    }


def is_unmeasured(values: dict[str, float | None]) -> bool:
    """Return whether a shard counts in its step, but has no value in which a spike could show."""
    return bool(values["weight"]) and values["loss"] is None and values["grad_norm"] is None


def _for_json(value: float) -> float | None:
    # The squares of a finite gradient can overflow float32.
    return None if math.isnan(value) else max(-1e38, min(value, 1e38))
