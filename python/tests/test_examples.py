"""Tests of the programs in examples/pytorch, and of the script that generates the table of examples."""

import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy
import pytest
from launcher import MUSTER, TIMEOUT_S, LauncherTest
from warm_python import warm_python

sys.path.append(str(Path(__file__).resolve().parents[2] / "examples/gallery"))

from example import Example, GalleryError, Score, Trained
from table import BEGIN, END, Record, replace_table
from training import train, train_with_kill

# Runs a program whose original first rank waits in step 6 to be killed, so that it cannot finish before the kill.
WAITING = """
import runpy, signal, sys
import torch, muster

class Run(muster.Run):
    def steps(self, *arguments, **options):
        was_first = False
        for step in super().steps(*arguments, **options):
            was_first |= self.step == 0 and self.is_first
            if was_first and self.step == 6:
                signal.pause()
            yield step

muster.Run = Run
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""

RECORD_AND_KILL = """
        optimizer.step()
        if run.is_first:
            import os
            np.save(f"{run.step}.npy", step.gathered["tokens"].numpy())
            if os.path.exists(f"kill at {run.step}"):
                os.remove(f"kill at {run.step}")
                os.kill(os.getpid(), 9)
"""


class ProgramsTest(LauncherTest):
    def workspace(self):
        trained = Trained(Path(MUSTER).resolve(), self.folder() / "run")
        trained.create()
        (trained.folder / "waiting.py").write_text(WAITING)
        return trained

    def assert_kill_changes_nothing(self, arguments):
        one_rank = self.workspace()
        two_ranks = self.workspace()
        example = Example("job", "", f"muster run --shards 2 {arguments}", "", None, timeout_s=TIMEOUT_S)
        waiting = replace(example, command=f"muster run --shards 2 waiting.py {arguments}")
        with mock.patch("sys.executable", warm_python()), ThreadPoolExecutor() as pool:
            killed = pool.submit(train_with_kill, waiting, two_ranks, 3)
            train(example, one_rank, 1, lambda _: None)
        self.assertIn(killed.result(), range(3, 7))
        self.assertEqual(one_rank.finished["step"], 10)
        self.assertEqual(two_ranks.finished["arena_hash"], one_rank.finished["arena_hash"])
        self.assertEqual(two_ranks.values, one_rank.values)

    def test_gan_survives_a_kill(self):
        self.assert_kill_changes_nothing("examples/pytorch/gan.py --batches 5")

    def test_capsule_network_survives_a_kill(self):
        self.assert_kill_changes_nothing("examples/pytorch/capsules.py --steps 10")

    @pytest.mark.full
    def test_neural_turing_machine_survives_a_kill(self):
        self.assert_kill_changes_nothing("examples/pytorch/ntm.py --steps 10")

    def test_run_that_ends_without_a_kill_is_an_error(self):
        example = Example("job", "", "muster train examples/digits/mlp.toml --set train.epochs=1", "", None)
        with self.assertRaisesRegex(GalleryError, "did not train on two ranks after step 1000"):
            train_with_kill(example, self.workspace(), 1000)


class TableTest(unittest.TestCase):
    EXAMPLES = tuple(Example(name, name.upper(), f"muster run {name}.py", "x | y", None) for name in "abc")
    PASSED = Record("muster run a.py", 1.6, 9, Score("90 %", "80 %", True), "hash", "hash", 3)

    def test_rows_without_a_new_record_are_kept(self):
        text = replace_table(f"before\n{BEGIN}\n{END}\nafter\n", self.EXAMPLES, {"a": self.PASSED, "b": self.PASSED})
        text = replace_table(text, self.EXAMPLES, {"b": Record("muster run b.py", error="no data")})
        rows = [
            r"| A<br>`a` | `muster run a.py` | x \| y | 2 s | 90 % | 80 % |",
            r"| B<br>`b` | `muster run b.py` | x \| y |  | **failed** |  |",
            r"| C<br>`c` | `muster run c.py` | x \| y |  | **not run** |  |",
        ]
        lines = text.splitlines()
        self.assertEqual((lines[:2], lines[5:]), (["before", BEGIN], [*rows, "", END, "after"]))

    def test_missed_target_and_other_hash_are_problems(self):
        self.assertEqual(self.PASSED.problems(), [])
        record = replace(self.PASSED, score=Score("70 %", "80 %", False), two_ranks_hash="other")
        self.assertEqual(record.problems(), ["target missed", "the hash differs after a kill"])
        record = replace(self.PASSED, two_ranks_hash=None, error="the kill was too late")
        self.assertEqual(record.problems(), ["the run with a kill failed"])


class GuideTest(LauncherTest):
    @pytest.mark.full
    def test_recommender_learns_its_ratings(self):
        page = Path(__file__).resolve().parents[2] / "docs/guides/model-types.md"
        script = page.read_text().split("```python\n")[1].split("```")[0]
        folder = self.folder(main=script + "assert run.means['loss'] < 0.2 * ratings.var(), run.means\n")
        launcher = self.launch(folder, "--nproc=2", command=[warm_python(), "main.py"])
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertNotIn("warning", launcher.read())
        self.assertTrue((folder / "recommender.safetensors").exists())

    @pytest.mark.full
    def test_pretraining_reads_each_token_once_and_survives_a_kill(self):
        page = Path(__file__).resolve().parents[2] / "docs/guides/pretraining.md"
        script = page.read_text().split("```python\n")[1].split("```")[0]
        script = script.replace("run.log(loss=loss)", "step.gather(tokens=tokens)")
        script = script.replace("        optimizer.step()\n", RECORD_AND_KILL)
        tokens = numpy.random.default_rng(0).integers(256, size=(600 * 4, 33), dtype="uint16")
        weights = []
        for kills in [], ["kill at 30"]:
            folder = self.folder(main=script)
            for name in kills:
                (folder / name).touch()
            tokens[:400].tofile(folder / "0.bin")
            tokens[400:].tofile(folder / "1.bin")
            launcher = self.launch(folder, "--nproc=2", command=[warm_python(), "main.py", "0.bin", "1.bin"])
            self.assertEqual(launcher.wait(), 0, launcher.read())
            self.assertTrue(kills or "warning" not in launcher.read(), launcher.read())
            self.assertFalse((folder / "kill at 30").exists())
            seen = numpy.concatenate([numpy.load(folder / f"{step}.npy") for step in range(60)])
            self.assertEqual(sorted(seen.tolist()), sorted(tokens[: 20 * 7 * 16].tolist()))
            weights.append((folder / "pretrained.safetensors").read_bytes())
        self.assertEqual(*weights)
