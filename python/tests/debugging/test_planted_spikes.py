"""Plants bad samples in different programs and built-in models, and checks that healthy runs have no spike."""

import math
import random

import pytest
from replay_case import TESTS
from spike_case import SKIP, SpikeCase, hashes, of_kind, skipped_steps

EXAMPLES = TESTS.parents[1] / "examples"
GROUP = "--nproc=2", "--group-size=2"
PROGRAMS = [
    ((), {"label": 100}),
    (("--shards=1",), {"loss": "l1"}),
    (("--shards=16",), {"dataset": True}),
    ((), {"loss": "classes", "scale": 1000, "shuffle": True}),
    ((), {"loss": "classes", "scale": 1000, "body": "conv", "silent": True}),
    ((), {"loss": "negative"}),
    ((), {"loss": "policy", "label": -1000}),
    ((), {"loss": "tiny", "body": "norm"}),
    ((), {"body": "attention", "micro": 3}),
    ((SKIP,), {"scaler": True}),
    ((), {"rounds": True}),
    ((), {"phases": True}),
    (("--state-location=device",), {"dtype": "bfloat16"}),
    ((SKIP,), {"loop": "accelerate"}),
    ((SKIP,), {"loop": "lightning", "loss": "l1"}),
    ((SKIP,), {"loop": "transformers"}),
    ((*GROUP, "--shards=2"), {"silent": True}),
]


class PlantedTest(SpikeCase):
    def train_table(self, bad, *settings, flags=("--fresh", "--nproc=1")):
        """Train on a table that has one bad target."""
        generator = random.Random(bad)
        rows = [[generator.gauss(0, 1) for _ in range(4)] for _ in range(480)]
        lines = [[*row, 1000 if number == bad else sum(row)] for number, row in enumerate(rows)]
        text = "a,b,c,d,target\n" + "".join(",".join(map(str, line)) + "\n" for line in lines)
        (self.directory / "rows.csv").write_text(text)
        job = 'name = "job"\nmodel.family = "mlp"\ndata = {source = "rows.csv", holdout = 0.01}\n'
        job += 'schedule.kind = "constant"\ntrain = {steps = 90, global_batch_size = 16}\n'
        (self.directory / "job.toml").write_text(job)
        return self.events("train", "job.toml", *flags, *(f"--set={setting}" for setting in settings))

    @pytest.mark.full
    def test_bad_sample_of_each_program_is_reported(self):
        for seed, (flags, options) in enumerate(PROGRAMS):
            with self.subTest(flags=flags, **options):
                bad = random.Random(seed).randrange(80, 480)
                spike = self.assert_found(self.run_loop(*flags, bad=bad, seed=seed, **options), bad)
                self.assertEqual(spike["skipped"], SKIP in flags)

    @pytest.mark.full
    def test_bad_row_of_each_built_in_model_is_reported(self):
        for bad, family in [(17, "mlp"), (203, "rbf"), (388, "bayesian")]:
            with self.subTest(family):
                self.assert_found(self.train_table(bad, f"model.family={family}"), bad)

    @pytest.mark.full
    def test_built_in_model_skips_alike_in_each_layout_and_after_a_resume(self):
        common = 17, "train.on_spike=skip", "train.skip_steps=2..3"
        expected = self.train_table(*common)
        for layout in ("redundancy=shadow", "partition=segments", "partition=stages"):
            events = self.train_table(*common, "workers.min=2", f"workers.{layout}", flags=("--fresh", "--nproc=2"))
            self.assertEqual(hashes(events), hashes(expected))
            self.assertEqual(self.assert_found(events, 17)["shards"], self.assert_found(expected, 17)["shards"])
        last = skipped_steps(expected)[-1]
        self.train_table(*common, f"train.steps={last - 1}")
        events = self.train_table(*common, flags=("--nproc=2",))
        self.assertEqual((skipped_steps(events), hashes(events)), ([last], hashes(expected)))
        self.assert_exact(90)

    @pytest.mark.full
    def test_program_skips_alike_on_any_ranks_and_after_kills_and_resumes(self):
        expected = self.run_loop(SKIP, bad=325)
        self.assertEqual(skipped_steps(expected), [21])
        for flags in [("--nproc=3",), ("--nproc=2", "--state-location=device"), ("--nproc=2", "--shard-optimizer")]:
            with self.subTest(flags):
                events = self.run_loop(SKIP, *flags, bad=325, kill=21)
                (self.directory / "killed").unlink()
                self.assertEqual(self.assert_found(events, 325)["shards"], self.assert_found(expected, 325)["shards"])
                self.assertEqual(hashes(events)[0], hashes(expected)[0])
        arguments = "--name=job", "--shards=4", "--checkpoint-every=20", SKIP, "--", *self.command(bad=325)
        self.events("run", "--fresh", *arguments, code=1, FAIL_AT="21")
        events = self.events("run", "--nproc=2", *arguments)
        self.assertEqual((of_kind("step", events)[0]["step"], hashes(events)), (21, hashes(expected)))
        self.assert_exact(25)

    @pytest.mark.full
    def test_skipped_nan_equals_a_skipped_spike(self):
        for flags, body in [((), "norm"), ((*GROUP, "--shards=2"), "mlp")]:
            with self.subTest(flags):
                spiked = self.run_loop(*flags, SKIP, bad=325, body=body, kill=21)
                (self.directory / "killed").unlink()
                listed = self.run_loop(*flags, "--set=train.skip_steps=21..21", bad=325, body=body, scale=math.nan)
                self.assertEqual((skipped_steps(spiked), skipped_steps(listed)), ([21], [21]))
                self.assertEqual(hashes(spiked)[0], hashes(listed)[0])

    @pytest.mark.full
    def test_bad_label_is_reported_from_the_second_step_on(self):
        for step, shards in [(2, 4), (2, 1), (3, 4), (5, 1)]:
            bad = 16 * step - 1
            events = self.run_loop(f"--shards={shards}", bad=bad, label=250)
            self.assertEqual(self.assert_found(events, bad)["step"], step)

    def test_default_reports_soon_after_a_restart(self):
        self.assertEqual(self.assert_found(self.run_loop(bad=325, kill=18), 325)["step"], 21)


@pytest.mark.full
class HealthyTest(SpikeCase):
    def test_built_in_examples_have_no_spike(self):
        jobs = sorted(EXAMPLES.glob("digits/*.toml"))
        self.assertTrue(jobs)
        for job in jobs:
            with self.subTest(job.name):
                self.assertEqual(of_kind("spike", self.events("train", job, "--fresh", "--nproc=1")), [])

    def test_example_programs_have_no_spike(self):
        python, *_ = self.command()
        for name in ("pytorch/digits", "pytorch/gan", "lightning/digits", "accelerate/digits"):
            with self.subTest(name):
                events = self.events("run", "--fresh", "--shards=4", "--", python, EXAMPLES / f"{name}.py")
                self.assertEqual(of_kind("spike", events), [])
