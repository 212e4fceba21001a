"""Tests of phases (several ``run.steps`` loops), rounds (several steps per batch), and steps without a dataset."""

import unittest

import muster
import torch
import torch.nn.functional as F
from loops import DATA, INPUTS, LABELS, classify, start
from restart_simulation import flat_weights, run_program
from torch import nn, optim
from torch.utils.data import DataLoader


def three_phases(events, break_at=None):
    model, optimizer, run = start()
    model[0].requires_grad_(False)
    head = run.steps(DATA, 16, 3)
    everything = run.steps(DataLoader(DATA, 6, shuffle=True), epochs=1, begin=lambda: events.append("begin"))
    noise = run.steps(count=2)
    for step in head:
        for batch in step:
            classify(model, *batch).backward()
        optimizer.step()
        events.append("head")
        if run.step == break_at:
            break
    model[0].requires_grad_(True)
    model[1].bias.data += 1
    optimizer.param_groups[0]["lr"] *= 0.5
    for step in everything:
        for batch in step:
            classify(model, *batch).backward()
        optimizer.step()
        events.append("everything")
    model[1].reset_parameters()
    for step in noise:
        for _ in step:
            model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        events.append("noise")
    return flat_weights(model).tolist(), optimizer.param_groups[0]["lr"], run.step


def gan_loss(name, generator, discriminator, real):
    fake = discriminator(generator(real.flip(1)))
    return F.softplus(-fake).mean() if name == "G" else (F.softplus(fake) + F.softplus(-discriminator(real))).mean()


class PhaseTest(unittest.TestCase):
    def test_code_between_phases_takes_effect_once(self):
        for break_at, num_head_steps in (None, 3), (1, 2):
            events = []
            restarted_events = []
            expected = run_program(lambda: three_phases(events, break_at))  # noqa: B023
            self.assertEqual(events, ["head"] * num_head_steps + ["begin"] + ["everything"] * 3 + ["noise"] * 2)
            self.assertEqual(expected[0][1:], (0.005, num_head_steps + 5))
            found = run_program(lambda: three_phases(restarted_events, break_at), range(9))  # noqa: B023
            self.assertEqual((found[:2], restarted_events), (expected[:2], events))
            self.assertEqual(expected[2], [])
            self.assertIn("resumed in phase 2, so the code between earlier loops runs again", found[2][0])

    def test_stop_skips_later_phases(self):
        for count in 1, 3:
            _, _, run = start()
            for phase in run.steps(count=count), run.steps(count=3, begin=self.fail):
                for step in phase:
                    list(step)
                    run.stop()
            self.assertEqual(run.step, 1)

    def test_adding_a_phase_does_not_hide_changed_data(self):
        def program(*batch_sizes):
            _, _, run = start()
            for phase in [run.steps(DATA, batch_size, 2) for batch_size in batch_sizes]:
                for step in phase:
                    list(step)

        with self.assertRaisesRegex(RuntimeError, "started with batch_size 4, but the value is now 8"):
            run_program(lambda: program(4), [2], lambda: program(8, 8))

    def test_misuse_is_explained(self):
        _, _, run = start()
        with self.assertRaisesRegex(TypeError, "pass epochs, or count"):
            run.steps()
        with self.assertRaisesRegex(TypeError, "epochs needs a dataset"):
            run.steps(epochs=1)
        first = run.steps(count=1)
        second = run.steps(count=1)
        with self.assertRaisesRegex(RuntimeError, "phase 2 started before that over phase 1"):
            next(second)
        self.addCleanup(first.close)
        list(next(first))
        with self.assertRaisesRegex(RuntimeError, "call run.steps for all of them first"):
            run.steps(count=1)

    def test_rounds_match_a_plain_gan_loop_across_restarts(self):
        def create():
            torch.manual_seed(0)
            models = {"G": nn.Linear(4, 4), "D": nn.Linear(4, 1)}
            return models, {name: optim.SGD(model.parameters(), 0.1, 0.9) for name, model in models.items()}

        def program():
            models, optimizers = create()
            run = muster.Run(*models.values(), *optimizers.values(), shards=3)
            for step in run.steps(DataLoader(INPUTS, 6), epochs=2, rounds=("D", "G")):
                for real in step:
                    gan_loss(step.round, *models.values(), real).backward()
                optimizers[step.round].step()
                self.assertEqual((step.begins_epoch, step.ends_epoch), (run.step % 6 == 0, run.step % 6 == 5))
            return flat_weights(*models.values())

        plain, plain_optimizers = create()
        for real in [*DataLoader(INPUTS, 6)] * 2:
            for name in "DG":
                plain_optimizers[name].zero_grad()
                gan_loss(name, *plain.values(), real).backward()
                plain_optimizers[name].step()
        weights, _, warnings = run_program(program)
        torch.testing.assert_close(weights, flat_weights(*plain.values()), rtol=0, atol=1e-6)
        self.assertEqual(warnings, [])
        self.assertTrue(torch.equal(run_program(program, range(12))[0], weights))

    def test_round_trains_on_what_an_earlier_round_gathered(self):
        def program():
            model, optimizer, run = start(reserve_bytes=1 << 20)
            for step in run.steps(count=2, rounds=("collect", "learn", "learn")):
                for shard in step:
                    if step.round == "collect":
                        step.gather(rows=torch.randint(16, [20_000]))
                    else:
                        rows = run.state["rows"].chunk(step.num_shards)[shard][:5]
                        classify(model, INPUTS[rows], LABELS[rows]).backward()
                if step.round == "collect":
                    run.state["rows"] = step.gathered["rows"]
                else:
                    optimizer.step()
            return flat_weights(model).tolist()

        expected = run_program(program)
        self.assertNotEqual(expected[0], flat_weights(start()[0]).tolist())
        self.assertEqual(run_program(program, range(6)), expected)

    def test_first_rank_callback_runs_once_per_process_before_its_first_update(self):
        calls = []

        def program():
            model, optimizer, run = start()
            run.on_first(lambda: calls.append(run.step))
            for step in run.steps(DATA, 16, 4):
                for batch in step:
                    classify(model, *batch).backward()
                optimizer.step()

        run_program(program, [2, 4])
        self.assertEqual(calls, [0, 2, 4])
