"""The errors and the clean-up of the API for trainers. ``groups/test_own_trainer.py`` compares its results."""

import muster
import pytest
import torch
from torch import nn


def create_run(**options):
    model = nn.Linear(2, 1)
    model.bias.requires_grad_(False)
    return muster.Run(model, torch.optim.SGD([model.weight], 0.1), shards=2, **options), model


def numbers(shard, num_shards, start=0):
    return (torch.tensor([float(number), shard]) for number in range(start, 1000))


def read(run, steps):
    return [int(batch[0]) for step in steps for batch in step if step.shard == 1]


def test_stream_without_a_state_starts_at_its_number_of_micro_batches():
    run, _ = create_run()
    steps = run.steps(muster.Stream(numbers), count=5, accumulate=2, begin=lambda: run.start_at(3, [6, 7]))
    assert read(run, steps) == [7, 8, 9, 10]
    assert [run.stream_position(shard) for shard in range(2)] == [10, 11]


@pytest.mark.parametrize("step", [2, 4, 6])
def test_positions_continue_a_stream_that_is_shuffled_for_each_epoch(step):
    stream = muster.Stream(lambda *_: torch.randperm(100)[:4, None])
    whole, _ = create_run()
    expected = read(whole, whole.steps(stream, epochs=3))
    first, _ = create_run()
    read(first, first.steps(stream, count=step))
    positions = list(map(first.stream_position, range(first.num_shards)))
    run, _ = create_run()
    assert read(run, run.steps(stream, epochs=3, begin=lambda: run.start_at(step, positions))) == expected[step:]


def test_counts_follow_epochs_and_phases_with_streams_of_unequal_length():
    run, _ = create_run(reduce="sum")
    stream = muster.Stream(lambda shard, _: map(torch.ones, range(1, 4 + shard)), counts=lambda rows: {"n": len(rows)})
    counts = []
    for phase in [run.steps(stream, count=5), run.steps(stream, count=2, accumulate=2)]:
        for step in phase:
            counts.append(step.counts["n"])
            for rows in step:
                step.add(n=len(rows))
            assert step.sums["n"] == counts[-1]
    assert counts == [2, 4, 6, 4, 2, 10, 4]


def test_streams_are_dropped_after_the_last_step():
    num_open = [0]

    def open_shard(shard, num_shards, start):
        num_open[0] += 1
        try:
            yield from numbers(shard, num_shards, start)
        finally:
            num_open[0] -= 1

    run, _ = create_run()
    assert read(run, run.steps(muster.Stream(open_shard), count=2)) == [0, 1]
    assert num_open == [0]


@pytest.mark.parametrize(
    ("begin", "message"),
    [
        (lambda run, _: run.start_at(1, [0]), "got 1 positions, but the job has 2 streams"),
        (lambda run, _: run.start_at(1, [{"row": 1}] * 2), "needs state_dict and load_state_dict"),
        (lambda _, model: model.bias.add_(1), "bias is frozen but has changed"),
    ],
)
def test_begin_cannot_leave_a_state_that_other_processes_would_not_get(begin, message):
    run, model = create_run()
    with pytest.raises((RuntimeError, TypeError, ValueError), match=message):
        read(run, run.steps(muster.Stream(numbers), count=3, begin=lambda: begin(run, model)))


def test_misplaced_arguments_are_named():
    with pytest.raises(ValueError, match='need reduce="sum"'):
        create_run(counters=[torch.zeros(1)])
    with pytest.raises(ValueError, match="not a buffer of any model"):
        create_run(reduce="sum", counters=[torch.zeros(1)])
    run, _ = create_run(reduce="sum")
    with pytest.raises(RuntimeError, match="as begin"):
        run.start_at(1, [0, 0])
    step = next(run.steps(muster.Stream(numbers), count=1))
    with pytest.raises(RuntimeError, match="needs a stream that counts"):
        _ = step.counts
    next(inner := iter(step))
    with pytest.raises(ValueError, match="accepts only 0 and 1"):
        step.weigh(3)
    inner.close()
