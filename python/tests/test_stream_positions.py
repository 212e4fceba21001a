"""Tests of how a process reaches a stream's position: by seeking, in a later phase, and after an error."""

import itertools
import multiprocessing
import os
import random
import threading
import time
from collections import Counter
from unittest import mock

import muster
import pytest
import torch
from muster._data import reader, sequential, skipping, stream_source
from muster._data.opener import Opener
from muster._data.phases import Phase, PhaseSchedule, create_source
from muster._data.stream import START, Position
from muster._results import Results
from muster._serialize import dumps
from restart_simulation import run_program
from torch.utils.data import DataLoader, IterableDataset


def train(phases, shards=2):
    """Return the weights and the samples of each step. ``phases`` returns the data and options of each phase."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run = muster.Run(model, optimizer, shards=shards)
    run.state["steps"] = []
    for phase in [run.steps(data, **options) for data, options in phases()]:
        for step in phase:
            for rows in step:
                model(rows[:, None].float() / 100).square().mean().backward()
                step.gather(rows=rows)
            optimizer.step()
            run.state["steps"].append(step.gathered["rows"].tolist())
    return model.weight.tolist(), run.state["steps"]


def train_on(make, crashes=(), shards=2, **options):
    (_, steps), _, warnings = run_program(lambda: train(lambda: [(make(), options)], shards), crashes)
    return list(itertools.chain(*steps)), warnings


def batches(shard, num_shards, start=0, stop=10**9):
    for number in range(shard + start * num_shards, stop, num_shards):
        yield torch.arange(2 * number, 2 * number + 2)


def reshuffled(shard, num_shards, length=200):
    """A shuffle buffer with a seed of its own."""
    generator = random.SystemRandom()
    rows = iter(range(shard, length, num_shards))
    buffer = list(itertools.islice(rows, 16))
    while buffer:
        generator.shuffle(buffer)
        yield torch.tensor(buffer[:4])
        buffer = [*buffer[4:], *itertools.islice(rows, 4)]


class Rows(IterableDataset):
    def __init__(self, iterate):
        self.iterate = iterate

    def __iter__(self):
        return iter(self.iterate())


class Resumable(IterableDataset):
    def __init__(self, first=0, stride=1):
        self.next = first
        self.stride = stride
        self.num_read = 0

    def __iter__(self):
        while True:
            self.next += self.stride
            self.num_read += 1
            yield self.next - self.stride

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


@pytest.mark.parametrize("way", ["start", "state", "state in a loader"])
def test_takeover_reads_no_more_at_step_100_000_than_at_step_100(way):
    def num_read_by_takeover(step):
        numbers = Resumable()

        def seeking(start):
            numbers.next = start
            return iter(numbers)

        streams = {"start": seeking, "state": lambda: numbers, "state in a loader": lambda: DataLoader(numbers, 1)}
        state = None if way == "start" else dumps({"next": step})
        (element,) = (
            reader.Reader(Opener(streams[way], (0,), max_dataset_state_bytes=100), 1)
            .read(0, Position(step, None, state), 1)
            .elements
        )
        assert element == step
        return numbers.num_read

    assert num_read_by_takeover(100_000) == num_read_by_takeover(100) <= 3


def test_start_counts_micro_batches_and_changes_nothing():
    starts = []

    def seeking(shard, num_shards, start):
        starts.append(start)
        return (rows + torch.rand(2) for rows in batches(shard, num_shards, start))

    expected = train_on(lambda: muster.Stream(seeking), count=6, accumulate=3)
    starts.clear()
    assert train_on(lambda: muster.Stream(seeking), [4], count=6, accumulate=3) == expected
    assert starts == [0, 0, 11, 11] and not expected[1]


def test_parameter_named_start_with_another_meaning_keeps_its_default():
    def open_shard(shard, num_shards, start=1000):
        return (rows + start for rows in batches(shard, num_shards))

    rows, warnings = train_on(lambda: muster.Stream(open_shard), [3], count=6)
    assert rows == list(range(1000, 1024))
    assert "start argument" in warnings[0]


def test_state_dict_with_arguments_is_not_used():
    class Library(Rows):
        def state_dict(self, num_samples):
            raise NotImplementedError

        def load_state_dict(self, state):
            raise NotImplementedError

    assert train_on(lambda: DataLoader(Library(lambda: range(24)), 4), [2], epochs=1) == (list(range(24)), [])


def test_iterator_that_restarts_in_iter_is_iterated_once():
    class Restarting(IterableDataset):
        def __iter__(self):
            self.rows = iter(range(10))
            return self

        def __next__(self):
            if (row := next(self.rows, None)) is None:
                iter(self)
                raise StopIteration
            return row

    assert train_on(lambda: DataLoader(Restarting(), 4), [1], epochs=2, count=99)[0] == [*range(10)] * 2


def augmented(shard, num_shards):
    return (rows + torch.rand(2) / 2 for rows in batches(shard, num_shards))


def ramp_of_stream(open_shard):
    stream = muster.Stream(open_shard)
    return [(stream, {"count": 3, "accumulate": accumulate}) for accumulate in (2, 3, 1, 5)]


def ramp_of_dataset(dataset):
    return [(DataLoader(dataset, size), {"count": 3}) for size in (8, 12, 4, 20)]


@pytest.mark.parametrize(
    "phases",
    [
        lambda: ramp_of_stream(augmented),
        lambda: ramp_of_stream(batches),
        lambda: ramp_of_stream(lambda shard, _: DataLoader(Resumable(shard, 2), 2)),
        lambda: ramp_of_dataset(Resumable()),
        lambda: ramp_of_dataset(Rows(lambda: (row + random.random() / 2 for row in itertools.count()))),
    ],
)
def test_later_phases_continue_a_stream(phases):
    expected, _, _ = run_program(lambda: train(phases))
    _, steps = expected
    assert list(map(len, steps)) == [size for size in (8, 12, 4, 20) for _ in range(3)]
    assert sorted(map(int, itertools.chain(*steps))) == list(range(132))
    assert run_program(lambda: train(phases), range(1, 12))[0] == expected


def test_stream_continues_after_a_phase_with_other_data_and_into_its_next_epoch():
    def phases():
        stream = muster.Stream(lambda *shard: batches(*shard, stop=6))
        other = DataLoader(range(100, 104), 4)
        return [(stream, {"count": 2}), (other, {"count": 1}), (stream, {"epochs": 1}), (stream, {"count": 1})]

    for crashes in (), range(1, 5):
        (_, steps), _, _ = run_program(lambda: train(phases), crashes)
        assert [rows[0] for rows in steps] == [0, 4, 100, 8, 0]


def test_continued_loader_drops_its_own_last_batch():
    def phases():
        dataset = Rows(lambda: range(22))
        small, large = (DataLoader(dataset, size, drop_last=True) for size in (2, 8))
        return [(small, {"count": 1}), (large, {"count": 3})]

    (_, steps), _, _ = run_program(lambda: train(phases), [2])
    assert steps == [[0, 1], [*range(2, 10)], [*range(10, 18)], [*range(8)]]


def test_phase_that_an_earlier_release_began_keeps_its_own_stream():
    def program():
        return train(lambda: ramp_of_stream(batches))

    def earlier_release():
        with mock.patch.object(stream_source.StreamSource, "has_stream_of", return_value=False):
            return program()

    (_, steps), _, _ = run_program(earlier_release, [4], restarted=program)
    assert sorted(itertools.chain(*steps[3:])) == list(range(108))


def test_own_iteration_over_a_stream_is_refused_in_a_second_phase():
    class Doubling(DataLoader):
        def __iter__(self):
            return (2 * rows for rows in super().__iter__())

    loader = Doubling(Rows(lambda: range(16)), 2)
    with pytest.raises(ValueError, match="would read its stream from the beginning"):
        train(lambda: [(loader, {"count": 2})] * 2)


@pytest.mark.parametrize("exact", [True, False])
def test_stream_that_reshuffles_survives_without_starting_over(exact):
    rows, warnings = train_on(lambda: muster.Stream(reshuffled, exact=exact), epochs=2)
    assert Counter(rows) == dict.fromkeys(range(200), 2)
    assert ["is not reproducible" in warning for warning in warnings] == ([True] if exact else [])
    rows, _ = train_on(lambda: muster.Stream(reshuffled, exact=exact), [15, 40], epochs=2)
    # A failure exchanges at most the contents of the two buffers.
    assert len(rows) == 400 and min(len(set(rows[:200])), len(set(rows[200:]))) >= 200 - 32


def test_dataset_that_reshuffles_needs_a_single_shard():
    def loader():
        return DataLoader(Rows(lambda: torch.cat(list(reshuffled(0, 1)))), 4)

    rows, (warning,) = train_on(loader, [20], shards=1, epochs=1)
    assert len(rows) == 200 and "Rows is not reproducible" in warning
    with pytest.raises(RuntimeError, match=r"not reproducible.*shards cannot divide"):
        train_on(loader, epochs=1)


def test_inexact_stream_that_would_start_over_is_refused():
    with pytest.raises(RuntimeError, match="ignores its start argument, so it would start over"):
        train_on(lambda: muster.Stream(lambda shard, count, start: batches(shard, count), exact=False), count=4)


def in_memory(_):
    rows = iter(range(60))
    return lambda: (row for row in rows)


def open_file(folder):
    path = folder / "rows"
    path.write_text("".join(f"{row:1000}\n" for row in range(60)))
    file = path.open()
    return lambda: map(int, file)


def named_pipe(folder):
    path = folder / "pipe"
    os.mkfifo(path)
    threading.Thread(target=path.write_text, args=["".join(f"{row:1000}\n" for row in range(60))]).start()
    return lambda: map(int, path.open())


def spool(folder):
    for row in range(60):
        (folder / f"{row:02}").touch()

    def take():
        while paths := sorted(folder.iterdir()):
            paths[0].unlink()
            yield int(paths[0].name)

    return take


def server(_):
    """Stands for a queue in another process."""
    taken = multiprocessing.RawValue("i")

    def take():
        while taken.value < 60:
            taken.value += 1
            yield taken.value - 1

    return take


def scratch_file(folder):
    def download():
        for part in range(5):
            (folder / "part").write_text("".join(f"{row:9000}\n" for row in range(12 * part, 12 * part + 12)))
            with (folder / "part").open() as file:
                yield from map(int, file)

    return download


@pytest.mark.parametrize("source", [in_memory, open_file, named_pipe, spool, server, scratch_file])
def test_rehearsal_takes_nothing_from_the_source(source, tmp_path):
    iterate = source(tmp_path)
    rows, _ = train_on(lambda: muster.Stream(lambda *_: DataLoader(Rows(iterate), 10)), shards=1, epochs=1)
    assert rows == list(range(60))


def failing(errors):
    """Return a stream that raises the next of ``errors`` before its fourth batch."""

    def open_shard(shard, num_shards):
        for number, rows in enumerate(augmented(shard, num_shards)):
            if number == 3 and (error := next(errors, None)):
                raise error
            yield rows

    return lambda: muster.Stream(open_shard)


@pytest.mark.full
def test_io_error_reopens_the_stream_at_its_position():
    wrapped = ValueError("no shard")
    wrapped.__cause__ = TimeoutError()
    expected, _ = train_on(failing(iter(())), count=6)
    with mock.patch.object(time, "sleep") as sleep:
        rows, warnings = train_on(failing(iter([ConnectionResetError("reset"), wrapped])), count=6)
        assert rows == expected and [call.args for call in sleep.call_args_list] == [(1,), (2,)]
        assert "ConnectionResetError: reset; opening it again in 1 s" in warnings[0]
        with pytest.raises(RuntimeError, match=r"OSError: down\. It has failed 8 times in a row"):
            train_on(failing(itertools.repeat(OSError("down"))), count=6)
        for error in FileNotFoundError(), KeyError():
            with pytest.raises(type(error)):
                train_on(failing(iter([error])), count=6)


def test_state_does_not_count_as_added_values():
    assert Results.decode(Results(1, sums={"tokens": 8}, report=bytes(1000)).encode(limit=100))[0].sums == {"tokens": 8}


def test_large_state_is_refused_by_name():
    with mock.patch.object(sequential, "MAX_STATES_BYTES", 16), pytest.raises(ValueError, match="stream's state_dict"):
        train_on(lambda: muster.Stream(lambda shard, _: DataLoader(Resumable(shard, 2), 2)), count=2)


def test_cost_of_skipping_is_stated_early_and_its_progress_is_shown(capsys):
    clock = [0.0]

    def slow(shard, num_shards, start=0):
        for rows in batches(shard, num_shards, start):
            clock[0] += 5
            yield rows

    fake = mock.Mock(monotonic=lambda: clock[0])
    with mock.patch.object(reader, "time", fake), mock.patch.object(skipping, "time", fake):
        assert not train_on(lambda: muster.Stream(slow), [20], count=24)[1]
        assert "skipping" not in capsys.readouterr().err
        _, (warning,) = train_on(lambda: muster.Stream(lambda *shard: slow(*shard)), [20], count=24)
    assert "cannot seek" in warning and "up to 2 min for each stream after 24 steps" in warning
    assert "slow: 1 of 20 steps, about 95 s left" in capsys.readouterr().err


def test_position_of_an_earlier_release_has_three_fields():
    numbers = reader.Reader(Opener(lambda: range(9), (0,)), 2)
    stored = numbers.read(0, START, 2).following[:3]
    assert reader.Reader(Opener(lambda: range(9), (0,)), 2).read(0, Position(*stored), 2).elements == [2, 3]


def test_generator_with_start_may_shuffle_its_files():
    def open_shard(shard, num_shards, start):
        files = random.sample(range(4), 4)
        for number in range(start, 20):
            yield torch.tensor([100 * shard + 10 * files[number // 5] + number % 5])

    assert train_on(lambda: muster.Stream(open_shard), range(1, 20), epochs=1) == (
        train_on(lambda: muster.Stream(open_shard), epochs=1)[0],
        [],
    )


def test_dataset_that_outlives_its_loaders_starts_each_epoch_anew():
    class Finite(Resumable):
        def __iter__(self):
            return itertools.islice(super().__iter__(), 12 - self.next)

    def make():
        dataset = Finite()
        return muster.Stream(lambda *_: DataLoader(dataset, 2))

    assert train_on(make, [4], shards=1, epochs=2)[0] == [*range(12)] * 2


class Rotating(IterableDataset):
    """Its state includes the epoch, as that of Hugging Face Datasets does."""

    epoch = position = 0

    def __iter__(self):
        while self.position < 12:
            self.position += 1
            yield (self.position - 1 + self.epoch) % 12

    def set_epoch(self, epoch):
        self.epoch = epoch

    def state_dict(self):
        return {"epoch": self.epoch, "position": self.position}

    def load_state_dict(self, state):
        vars(self).update(state)


@pytest.mark.parametrize("crashes", [[], [4], [5]])
@pytest.mark.parametrize("is_stream", [False, True])
def test_initial_state_does_not_undo_set_epoch(is_stream, crashes):
    def make():
        loader = DataLoader(Rotating(), 4)
        return muster.Stream(lambda *_: loader) if is_stream else loader

    rows = [(row + epoch) % 12 for epoch in range(3) for row in range(12)]
    assert train_on(make, crashes, shards=1, epochs=3) == (rows, [])


def test_way_to_seek_that_fails_falls_back_to_skipping():
    class Unsavable(Resumable):
        def state_dict(self):
            raise NotImplementedError

    def by_month(shard, num_shards, start="2020-01"):
        return batches(shard, num_shards, start.count("x"))

    for open_shard in by_month, lambda shard, _: DataLoader(Unsavable(shard, 2), 2):
        rows, _ = train_on(lambda open_shard=open_shard: muster.Stream(open_shard), [3], count=6)
        assert sorted(rows) == list(range(24))


def test_inexact_stream_may_be_shorter_when_it_is_opened_again():
    lengths = iter([8, 2, 2, 2])
    stream = muster.Stream(lambda *shard: batches(*shard, stop=next(lengths)), exact=False)
    assert train_on(lambda: stream, [4], shards=1, epochs=1)[0] == [*range(8), 0, 1]


def test_phase_that_is_added_later_continues_its_stream():
    def phases():
        stream = muster.Stream(batches)
        return [(stream, {"count": 2}), (DataLoader(range(100, 108), 4), {"count": 2}), (stream, {"count": 1})]

    schedule = PhaseSchedule(position := {})
    for data, options in phases()[:2]:
        schedule.add(Phase(create_source(data, seed=0), None, options["count"], [None], None))
    position["cursor"] = "somewhere"
    schedule.begin_next_phase(step=2)
    assert position["left"] == {0: "somewhere"}
