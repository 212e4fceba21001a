"""Tests that the stand-in finds races, cycles of launches and further contexts, and that a test then fails."""

import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import gpu_standin
import pytest
import torch
from device_case import GPU
from gpu_case import GpuCase
from gpu_standin.launch_order import find_cycle
from gpu_standin.rules import take_violations
from raw_nccl import run_ranks

OVERLAPPING_LOOP = """
    if os.environ["IGNORES_EVENTS"] == "1":
        torch.cuda.Stream.wait_event = lambda stream, event: None
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(48, 48) for _ in range(4))).cuda()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer)
    for step in run.steps(torch.randn(64, 48), 16, count=4):
        for rows in step:
            model(rows.cuda()).square().mean().backward()
        optimizer.step()
"""

SECOND_CONTEXT_TEST = """
import subprocess, sys, gpu_standin

def test_two_gpus():
    source = "from gpu_standin.library import load; load().cudaSetDevice(0); load().cudaSetDevice(1)"
    assert subprocess.call([sys.executable, "-c", source]) == 0

def test_afterwards():
    assert gpu_standin.counters()["contexts"] == 0
"""


@pytest.fixture
def side():
    """A second stream. No earlier work can race with a test's own."""
    torch.cuda.synchronize()
    yield torch.cuda.Stream(priority=-1)
    torch.cuda.synchronize()


def here(lines_ago):
    return f"devices/test_standin_rules.py:{sys._getframe(1).f_lineno - lines_ago}"


def test_race_names_both_lines(side):
    values = torch.ones(4, device=GPU)
    with torch.cuda.stream(side):
        values[1:].sum()
    assert take_violations() == [f"race: write by fill_ in {here(3)} | read by sum in {here(1)}"]


@pytest.mark.parametrize("wait", ["stream", "event", "host", "device", "value"])
def test_wait_orders_two_streams(side, wait):
    values = torch.ones(4, device=GPU)
    waits = {
        "stream": lambda: side.wait_stream(torch.cuda.current_stream()),
        "event": lambda: torch.cuda.current_stream().record_event().synchronize(),
        "host": torch.cuda.current_stream().synchronize,
        "device": torch.cuda.synchronize,
        "value": values[0].item,
    }
    waits[wait]()
    with torch.cuda.stream(side):
        values.add_(1)
    assert take_violations() == []


def test_event_does_not_order_later_work(side):
    values = torch.ones(4, device=GPU)
    side.wait_stream(torch.cuda.current_stream())
    values.sum()
    with torch.cuda.stream(side):
        values.add_(1)
    assert take_violations() == [f"race: read by sum in {here(3)} | write by add_ in {here(1)}"]


@pytest.mark.parametrize(("method", "num_races"), [("query", 0), ("synchronize", 1)])
def test_only_a_poll_of_an_event_counts_for_other_threads(side, method, num_races):
    values = torch.ones(4, device=GPU)
    with ThreadPoolExecutor(1) as other:
        other.submit(getattr(torch.cuda.current_stream().record_event(), method)).result()
    with torch.cuda.stream(side):
        values.add_(1)
    assert len(take_violations()) == num_races


def test_reads_and_separate_columns_do_not_race(side):
    values = torch.ones(4, 6, device=GPU)
    side.wait_stream(torch.cuda.current_stream())
    values[:, :2].add_(values[:, 4:])
    with torch.cuda.stream(side):
        values[:, 2:4].add_(values[:, 4:])
        assert take_violations() == []
        values[3, 1].zero_()
    assert len(take_violations()) == 1


@pytest.mark.parametrize("is_recorded", [False, True])
def test_reused_block_races_unless_its_stream_is_recorded(side, is_recorded):
    values = torch.ones(1 << 20, device=GPU)
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        values.sum()
    if is_recorded:
        values.record_stream(side)
    address = values.data_ptr()
    del values
    assert torch.zeros(1 << 20, device=GPU).data_ptr() == address
    assert bool(take_violations()) != is_recorded


def test_copy_to_pinned_memory_races(side):
    host = torch.empty(4, pin_memory=True)
    host.copy_(torch.ones(4, device=GPU), non_blocking=True)
    with torch.cuda.stream(side):
        host.to(GPU, non_blocking=True)
    assert take_violations() == [f"race: write by copy_ in {here(3)} | read by copy_ in {here(1)}"]


def test_stream_keeps_its_priority(side):
    assert (side.priority, torch.cuda.Stream().priority) == (-1, 0)


def test_only_pageable_bytes_are_counted_as_such():
    before = gpu_standin.counters()["pageable_bytes"]
    torch.ones(100, pin_memory=True).to(GPU)[:10].cpu()
    torch.ones(3).to(GPU)
    assert gpu_standin.counters()["pageable_bytes"] - before == 4 * (10 + 3)


def test_nccl_calls_race_with_copies():
    run_ranks("""
        world = Communicator()
        buffer = value(1)
        cuda.cudaMemsetAsync(buffer, 0, ctypes.c_size_t(4), None)
        if rank == 0:
            cuda.cudaStreamSynchronize(None)
        world.all_reduce(buffer)
        world.synchronize()
    """)
    race = "race: write by a copy after no kernel | {} by ncclAllReduce after no kernel"
    assert take_violations() == [race.format("read"), race.format("write")]


@pytest.mark.parametrize(("order", "num_cycles"), [("1", 0), ("1 if rank else -1", 1)])
def test_communicators_need_one_order(order, num_cycles):
    run_ranks(f"""
        for communicator in [Communicator("first"), Communicator("second")][::{order}]:
            communicator.all_reduce(value(1))
        cuda.cudaDeviceSynchronize()
    """)
    violations = take_violations()
    assert len(violations) == num_cycles
    for cycle in violations:
        assert cycle.startswith("cycle: ")
        assert cycle.count("collective#1 of first") == cycle.count("collective#1 of second") == 2


def test_rank_without_a_transfer_may_skip_a_call():
    source = """
        world = Communicator()
        other = Communicator("other")
        if rank < 2:
            world.swap(1 - rank)
        other.all_reduce(value(1))
        if rank > 0:
            world.swap(3 - rank)
        cuda.cudaDeviceSynchronize()
    """
    run_ranks(source, hosts="aaa")
    assert take_violations() == []


@pytest.mark.parametrize(
    ("launches", "has_cycle"),
    [
        # Both ranks send before they receive.
        ([["0>1#1", "1>0#1"], ["1>0#1", "0>1#1"]], True),
        # One launch serves two launches of a peer.
        ([["0>1#1,1>0#1"], ["1>0#1", "0>1#1"]], False),
        ([["0>1#1,0>2#1"], ["0>1#1", "1>2#1"], ["1>2#1", "0>2#1"]], False),
        # Each pair of ranks agrees, but the three do not.
        ([["0>1#1", "2>0#1"], ["1>2#1", "0>1#1"], ["2>0#1", "1>2#1"]], True),
    ],
)
def test_cycles_of_transfers(launches, has_cycle):
    logs = {str(rank): [f"world {parts} label" for parts in own] for rank, own in enumerate(launches)}
    assert (find_cycle(logs) is not None) == has_cycle


def test_abort_creates_a_context_on_the_device_of_its_thread():
    reports = run_ranks("""
        import threading
        thread = threading.Thread(target=Communicator().abort)
        thread.start()
        thread.join()
        report(gpu_standin.counters()["contexts"])
    """)
    assert reports == [[1], [2]]
    (violation,) = take_violations()
    assert violation.startswith("second context: ")
    assert " added cuda:0 " in violation


def test_violation_in_another_process_fails_only_its_test(tmp_path):
    shutil.copy(Path(__file__).parents[1] / "conftest.py", tmp_path)
    (tmp_path / "test_inner.py").write_text(SECOND_CONTEXT_TEST)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--disable-plugin-autoload",
        f"--basetemp={tmp_path / 'temporary'}",
    ]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 1, result.stdout + result.stderr
    assert "second context: " in result.stdout
    assert "ERROR test_inner.py::test_two_gpus" in result.stdout
    assert "test_afterwards" not in result.stdout


class MusterTest(GpuCase):
    def test_run_races_without_its_waits_for_events(self):
        self.run_script(OVERLAPPING_LOOP, 2, "--shards=2", IGNORES_EVENTS="0")
        self.assertEqual(take_violations(), [])
        self.run_script(OVERLAPPING_LOOP, 2, "--shards=2", IGNORES_EVENTS="1")
        self.assertRegex("\n".join(take_violations()), r"race: .* in _reduction/\w+\.py:\d+")
