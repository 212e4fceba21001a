"""Tests that streaming data resumes from the position that was saved with the last completed step."""

import itertools
import random
import unittest

import muster
import pytest
import torch
from loops import INPUTS, LABELS, classify, start
from restart_simulation import flat_weights, run_program
from torch.utils.data import DataLoader, IterableDataset, get_worker_info


class Rows(IterableDataset):
    """A stream that can only be replayed."""

    num_read = 0

    def __init__(self, rows):
        self.rows = list(rows)

    def __iter__(self):
        for row in self.rows:
            Rows.num_read += 1
            yield row


class Shuffled(Rows):
    def __iter__(self):
        return iter(random.sample(self.rows, len(self.rows)))


class Resumable(Rows):
    position = 0

    def __iter__(self):
        while self.position < len(self.rows):
            Rows.num_read += 1
            self.position += 1
            yield self.rows[self.position - 1]

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Buffered(Resumable):
    """A stream whose ``state_dict`` omits its read-ahead buffer."""

    def __iter__(self):
        rows = super().__iter__()
        while buffer := list(itertools.islice(rows, 5)):
            yield from reversed(buffer)


def train(data, **options):
    """Return the weights, and the epoch and samples of each step."""
    model, optimizer, run = start()
    run.state["steps"] = []
    for step in run.steps(data, **options):
        for rows in step:
            classify(model, INPUTS[rows], LABELS[rows]).backward()
            step.gather(rows=rows)
        optimizer.step()
        run.state["steps"].append((step.epoch, step.ends_epoch, step.gathered["rows"].tolist()))
    return flat_weights(model).tolist(), run.state["steps"]


def per_shard(kind):
    # The shards have 4, 3, 2 and 1 batches.
    return muster.Stream(lambda shard, _: kind(torch.arange(4 * shard, 4 * shard + 4 - shard)[:, None]))


class StreamTest(unittest.TestCase):
    def test_iterable_dataset_trains_like_the_same_samples_in_a_list(self):
        for options in {}, {"drop_last": True}:
            for steps in {"epochs": 2}, {"count": 5, "accumulate": 2}, {"epochs": 2, "batches_per_epoch": 2}:
                expected = train(DataLoader(range(16), 3, **options), **steps)
                self.assertEqual(train(DataLoader(Rows(range(16)), 3, **options), **steps), expected)

    def test_each_shard_has_its_own_stream(self):
        weights, steps = train(per_shard(Rows), epochs=2)
        batches = [[0, 4, 8, 12], [1, 5, 9], [2, 6], [3]]
        self.assertEqual(steps, [(epoch, rows == [3], rows) for epoch in (0, 1) for rows in batches])
        expected, _ = train(DataLoader(range(16), batch_sampler=batches), epochs=2)
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-6)

    @pytest.mark.full
    def test_restarts_change_nothing(self):
        for kind in Rows, Shuffled, Resumable, Buffered:
            for make in (lambda kind=kind: DataLoader(kind(range(16)), 3), lambda kind=kind: per_shard(kind)):
                with self.subTest(kind.__name__):
                    expected = run_program(lambda make=make: train(make(), epochs=2))
                    found = run_program(lambda make=make: train(make(), epochs=2), range(13))
                    self.assertEqual(found[:2], expected[:2])
                    self.assertTrue(kind is Buffered or not found[2], found[2])

    def test_stream_may_reuse_its_memory_and_ask_for_its_worker_and_epoch(self):
        class Reusing(IterableDataset):
            def set_epoch(self, epoch):
                self.epoch = epoch

            def __iter__(self):
                row = torch.tensor(0)
                for number in range(4):
                    yield row.fill_(number + 4 * self.epoch)

        class ByWorker(Reusing):
            def __iter__(self):
                return itertools.islice(super().__iter__(), get_worker_info().id, None, get_worker_info().num_workers)

        for data in (
            DataLoader(ByWorker(), 2, num_workers=2),
            muster.Stream(lambda shard, _: DataLoader(Rows([]) if shard else Reusing(), 1)),
        ):
            self.assertEqual([row for step in train(data, epochs=2)[1] for row in step[2]], list(range(8)))

    def test_state_of_a_hugging_face_shuffle_buffer_is_not_used(self):
        class BufferShuffledExamplesIterable:
            pass

        def stream():
            rows = Resumable(range(16))
            rows._ex_iterable = BufferShuffledExamplesIterable()
            return DataLoader(rows, 2)

        Rows.num_read = 0
        run_program(lambda: train(stream(), epochs=1), [6])
        self.assertEqual(Rows.num_read, 14 + 16)

    def test_stream_with_a_state_is_not_read_again(self):
        Rows.num_read = 0
        run_program(lambda: train(DataLoader(Resumable(range(16)), 2), epochs=1), [6])
        # The batch that was read ahead is read again.
        self.assertEqual(Rows.num_read, 18)

    def test_stream_that_cannot_be_resumed_is_an_error(self):
        starts = itertools.count()
        for make in (
            lambda: DataLoader(Rows(range(next(starts) % 2, 16)), 2),
            lambda: muster.Stream(lambda *_: Rows(torch.arange(next(starts) % 3, 16)[:, None])),
        ):
            with self.assertRaisesRegex(RuntimeError, "Rows cannot be resumed: after 3 batches of epoch 1"):
                run_program(lambda make=make: train(make(), epochs=1), [3])

    def test_bad_streams_are_errors(self):
        class Unsavable(Resumable):
            def state_dict(self):
                return {"open": lambda: None}

        class InPlace(Rows):
            def __iter__(self):
                random.shuffle(self.rows)
                return iter(self.rows)

        once = iter(torch.arange(16)[:, None])
        for data, options, message in [
            (DataLoader(Rows([]), 2), {"count": 1}, "no batch in epoch 1; check that"),
            (muster.Stream(lambda *_: once), {"epochs": 2}, "it must start over"),
            (DataLoader(InPlace(range(16)), 4), {"epochs": 2}, "InPlace cannot be resumed: it starts differently"),
            (DataLoader(Unsavable(range(4)), 2), {"count": 1}, "cannot save the state_dict of Unsavable"),
            (per_shard(Rows), {"epochs": 0.5}, "must be a whole number"),
            (Rows(range(4)), {"epochs": 1, "batch_size": 4}, "a DataLoader or a muster.Stream"),
        ]:
            with self.assertRaisesRegex((RuntimeError, TypeError, ValueError), message):
                train(data, **options)
