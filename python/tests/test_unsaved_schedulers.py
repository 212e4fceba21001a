"""Tests that a scheduler is refused if it steps during training, but is not part of the state."""

import os
from unittest import mock

import muster
import pytest
from loops import DATA, classify, start, train
from muster._warnings import Refusal
from restart_simulation import run_program
from torch.optim import lr_scheduler


def sequential(optimizer):
    parts = [lr_scheduler.ConstantLR(optimizer), lr_scheduler.StepLR(optimizer, step_size=9)]
    return lr_scheduler.SequentialLR(optimizer, parts, milestones=[1])


@pytest.mark.parametrize(("create", "args"), [(sequential, []), (lr_scheduler.ReduceLROnPlateau, [1.0])])
def test_scheduler_must_be_passed_to_the_run(create, args):
    def train_with(is_passed):
        model, optimizer, _ = start()
        schedule = create(optimizer)
        run = muster.Run(model, optimizer, schedule) if is_passed else muster.Run(model, optimizer)
        return train(model, optimizer, run, after=lambda _: schedule.step(*args))

    assert train_with(is_passed=True) == []
    with pytest.raises(Refusal, match=r"scheduler was not passed.*MUSTER_ALLOW=unsaved-scheduler"):
        train_with(is_passed=False)
    with mock.patch.dict(os.environ, MUSTER_ALLOW="unsaved-scheduler"):
        (warning,) = train_with(is_passed=False)
    assert "scheduler was not passed" in warning


def test_scheduler_that_has_stepped_only_before_the_loop_is_harmless():
    model, optimizer, run = start()
    schedule = lr_scheduler.StepLR(optimizer, step_size=1)
    optimizer.step()
    schedule.step()
    assert train(model, optimizer, run) == []


def test_scheduler_that_follows_a_warm_up_is_saved_with_it():
    class WarmUp(lr_scheduler.LRScheduler):
        def __init__(self, optimizer, after):
            self.after = after
            super().__init__(optimizer)

        def get_lr(self):
            return [rate * self.last_epoch / 2 for rate in self.base_lrs]

        def step(self):
            if self.last_epoch < 2:
                super().step()
            else:
                self.after.step()

    def program():
        model, optimizer, _ = start()
        schedule = WarmUp(optimizer, lr_scheduler.CosineAnnealingLR(optimizer, T_max=10))
        for step in muster.Run(model, optimizer, schedule).steps(DATA, batch_size=4, count=8):
            for batch in step:
                classify(model, *batch).backward()
            optimizer.step()
            schedule.step()
        return optimizer.param_groups[0]["lr"], schedule.after.last_epoch

    assert run_program(program, crashes=[1, 5])[::2] == run_program(program)[::2]


def test_scheduler_may_be_saved_by_an_object_that_holds_it():
    class Schedules:
        def __init__(self, **parts):
            self.parts = parts

        def state_dict(self):
            return {name: part.state_dict() for name, part in self.parts.items()}

        def load_state_dict(self, state):
            for name, part in self.parts.items():
                part.load_state_dict(state[name])

    model, optimizer, _ = start()
    schedule = lr_scheduler.StepLR(optimizer, step_size=1)
    run = muster.Run(model, optimizer, Schedules(main=schedule))
    assert train(model, optimizer, run, after=lambda _: schedule.step()) == []


def test_scheduler_may_be_saved_by_an_object_that_does_not_hold_it():
    class Progress:
        def state_dict(self):
            return schedule.state_dict()

        def load_state_dict(self, state):
            schedule.load_state_dict(state)

    model, optimizer, _ = start()
    schedule = lr_scheduler.StepLR(optimizer, step_size=1)
    run = muster.Run(model, optimizer, Progress())
    assert train(model, optimizer, run, after=lambda _: schedule.step()) == []


def test_scheduler_of_a_later_phase_is_refused_at_its_first_step():
    def train_phases():
        for steps in [run.steps(DATA, 16, 2), run.steps(DATA, 16, 2)]:
            schedule = lr_scheduler.ReduceLROnPlateau(optimizer) if run.step else None
            for step in steps:
                for x, y in step:
                    classify(model, x, y).backward()
                optimizer.step()
                if schedule:
                    schedule.step(1.0)

    model, optimizer, run = start()
    with pytest.raises(Refusal, match="unsaved-scheduler"):
        train_phases()
    assert run.step == 2
