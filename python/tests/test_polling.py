"""Counts the requests that a wait makes to a shared file system or a store. The clock is simulated."""

import os
import time
from unittest import mock

import pytest
import torch
from muster._groups import export
from muster._host.polling import backing_off
from muster._loop import barrier
from muster._reduction.link_search import LinkSearch

# Each wait below lasts for a minute. Without backing off, they would poll 1,200 to 12,000 times.
WAIT_S = 60
MAX_POLLS = 250


@pytest.fixture(autouse=True)
def clock():
    now = mock.Mock(return_value=0.0)

    def sleep(seconds):
        now.return_value += seconds

    with mock.patch("time.monotonic", now), mock.patch("time.sleep", sleep):
        yield


@pytest.fixture
def waiting(tmp_path):
    """A rank at a barrier before its loop, whose first rank has recorded nothing."""
    own = barrier.Barrier()
    own._path = tmp_path / "barrier"
    own._is_first = False
    return own


def test_pause_is_the_shortest_one_or_a_twentieth_of_the_wait():
    pauses = backing_off(0.005)
    while time.monotonic() < WAIT_S:
        pause = next(pauses)
        assert 0.005 <= pause <= max(0.005, 0.05 * time.monotonic())
        time.sleep(pause)
    assert next(pauses) == 0.5


def test_barrier_backs_off_while_the_first_rank_works(waiting):
    def read():
        return waiting._position._replace(num_calls=int(time.monotonic() > WAIT_S)), True

    with mock.patch.object(waiting, "_read", side_effect=read) as reads:
        waiting.wait("barrier")
    assert WAIT_S < time.monotonic() <= WAIT_S + 0.5
    assert reads.call_count < MAX_POLLS


def test_barrier_is_quick_again_after_an_all_gather(waiting):
    joined_at = []
    waiting.join_gather = lambda: joined_at.append(time.monotonic())

    def read():
        gather = len(joined_at) + 1 if time.monotonic() > WAIT_S else 0
        return waiting._position._replace(num_calls=int(len(joined_at) == 2), gather=gather), True

    with mock.patch.object(waiting, "_read", read):
        waiting.wait("barrier")
    assert joined_at[1] - joined_at[0] == pytest.approx(barrier._POLL_INTERVAL_S)


def test_barrier_without_a_first_rank_seldom_reads_the_input_record(waiting):
    with (
        mock.patch("builtins.open", side_effect=FileNotFoundError) as opens,
        mock.patch.object(barrier.startup, "has_job_trained", return_value=False) as record_reads,
    ):
        assert not waiting._wait_for_first_rank()
    assert opens.call_count < MAX_POLLS
    assert 1 < record_reads.call_count <= 13


def test_wait_for_the_exit_of_the_first_rank_backs_off(waiting):
    with mock.patch.object(waiting, "_read", return_value=(waiting._position, True)) as reads:
        waiting.wait_for_exit()
    assert reads.call_count < MAX_POLLS


def test_only_the_first_rank_lists_the_barriers(tmp_path):
    plan = mock.Mock(is_on_rank=True, submission_id="launch", is_first=False)
    with (
        mock.patch.object(barrier, "launch_plan", return_value=plan),
        mock.patch.object(barrier, "state_folder", return_value=tmp_path),
        mock.patch.object(type(tmp_path), "iterdir") as listings,
    ):
        assert barrier.Barrier().open()
    assert os.listdir(tmp_path) == [".barriers"]
    listings.assert_not_called()


def test_export_backs_off_while_a_member_is_missing():
    store = mock.Mock(**{"add.return_value": 1})
    with (
        mock.patch.object(export.distributed, "default_store", return_value=store),
        mock.patch.object(export.dist, "get_world_size", return_value=2),
        pytest.raises(RuntimeError, match="only 1 of the 2 members"),
    ):
        export._wait_for_members()
    assert store.add.call_count < MAX_POLLS


def test_link_search_backs_off_during_a_trial():
    search = LinkSearch(torch.device("cpu"), generation=1, store="", host="")
    store = mock.Mock(**{"add.side_effect": lambda *_: int(time.monotonic() > WAIT_S)})
    with mock.patch.object(search._has_ended, "wait", time.sleep):
        assert search._count(store, "trial", votes=[], minimum=1) == 1
    assert store.add.call_count < MAX_POLLS
