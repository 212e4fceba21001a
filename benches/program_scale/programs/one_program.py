"""Measures the work that one program does for all ranks, on copies of its own messages. Times are medians."""

import json
import os
import sys
import time
from collections.abc import Callable
from itertools import pairwise
from statistics import median
from typing import Any
from unittest import mock

import muster
import torch
from muster._groups import layout
from muster._groups.connection import pack, unpack
from muster._groups.results import merge_reports
from muster._host.rank import UPDATE, InProcessHost, Reply, ShardResult, Status
from muster._reduction.resident import plan_gather
from muster._reduction.schedule import plan_stages
from muster._state.sharding import NUM_SEGMENTS

from benches.report.tables import format_row

NUM_STEPS = 30
# The number of parameters in a Llama with 32 layers.
NUM_TENSORS = 291


def cpu_ms(work: Callable[[], object], num_rounds: int = 9) -> float:
    times = []
    for _ in range(num_rounds):
        start = time.process_time()
        work()
        times.append(1000 * (time.process_time() - start))
    return median(times)


def train(size: int) -> tuple[bytes, float]:
    """Return a shard's results, and the time of a whole step in which the program computes one shard of ``size``."""
    payloads = []
    request = InProcessHost.request

    def answer(host: InProcessHost, step: int, result: ShardResult | Status) -> Reply:
        if isinstance(result, Status):
            return request(host, step, result)
        payloads.append(result.payload)
        return Reply(UPDATE, payloads=[result.payload] * size)

    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run = muster.Run(model, optimizer, shards=size)
    ends = []
    with mock.patch.object(InProcessHost, "request", answer):
        for step in run.steps(torch.randn(size * NUM_STEPS, 4), batch_size=size, count=NUM_STEPS):
            for samples in step:
                loss = model(samples).square().mean()
                loss.backward()
                run.log(loss=loss)
            optimizer.step()
            optimizer.zero_grad()
            ends.append(time.process_time())
    return payloads[-1], 1000 * median(end - start for start, end in pairwise(ends))


def agree_on_layout(size: int) -> None:
    """Create the layout of a group in which each member has one row of every tensor."""

    def gather(own: layout.Layout, tensors: object) -> Any:
        parts = [layout.Part((size, 4), (position, 0), (1, 4), layout.OWNER) for position in range(size)]
        holdings = [layout._Holding(torch.float32, part, is_buffer=False, checksum=None) for part in parts]
        return {f"layers.{number}.weight": dict(enumerate(holdings)) for number in range(NUM_TENSORS)}

    with mock.patch.object(layout.Layout, "_gather", gather):
        layout.Layout({})


def main(size: int) -> None:
    def show(work: str, num_bytes: int | None, time_ms: float) -> None:
        print(format_row(size, work, "" if num_bytes is None else f"{num_bytes:,}", f"{time_ms:,.1f}"))

    payload, step_ms = train(size)
    show("a whole step of a tiny model, with all shards' results", size * len(payload), step_ms)
    results = json.dumps([pack([(number, 0, bytes(32), payload)]) for number in range(size)])
    merging_ms = cpu_ms(lambda: merge_reports(unpack(json.loads(results)), size, stage=0))
    show("groups: decoding all members' results, in each step", len(results), merging_ms)
    holdings = json.dumps([[(shard, shard + 1)] for shard in range(size)], separators=(",", ":"))
    machines = [str(rank // 8) for rank in range(size)]
    planning_ms = cpu_ms(lambda: plan_stages([[(a, b) for a, b in own] for own in json.loads(holdings)], machines, 0))
    show("device: decoding the holdings and planning the all-reduce", len(holdings), planning_ms)
    # Every segment has two holders.
    period = min(size // 2, NUM_SEGMENTS)
    masks = [sum(1 << segment for segment in range(rank % period, NUM_SEGMENTS, period)) for rank in range(2 * period)]
    masks += [0] * (size - len(masks))
    show("sharded optimizer: planning the gather, in each step", None, cpu_ms(lambda: plan_gather(masks)))
    show("one group: assigning a Llama's parts, at the start", None, cpu_ms(lambda: agree_on_layout(size), 3))


if __name__ == "__main__":
    # All shards have the results of the first.
    os.environ["MUSTER_ALLOW"] = "equal-shards"
    main(int(sys.argv[1]))
