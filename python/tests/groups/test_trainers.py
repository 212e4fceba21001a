"""Transformers with FSDP2 on the stand-in's GPUs, and Lightning with ``ModelParallelStrategy``, in replica groups."""

import json
import os
import tempfile
from contextlib import contextmanager
from unittest import mock

import gpu_standin
import pytest
import torch
from faults import Faults
from group_support import HERE, VARIABLES, GroupTest, group_python
from launcher import final_hashes


@contextmanager
def simulated_gpus():
    """Run programs on the stand-in, because Transformers enables FSDP only on GPUs."""
    with tempfile.TemporaryDirectory() as folder:
        variables = gpu_standin.variables(folder)
        path = f"{VARIABLES['PYTHONPATH']}:{variables['PYTHONPATH']}"
        with mock.patch.dict(os.environ, variables), mock.patch.dict(VARIABLES, PYTHONPATH=path):
            yield


class TrainerCase(GroupTest):
    def command(self, trainer, options):
        return [group_python(*self.MODULES), str(HERE / self.SCRIPT), trainer, json.dumps(options)]

    def stock(self, size=2, **options):
        """Run the framework's own trainer as torchrun would."""
        folder = self.folder()
        command = self.command("stock", options)
        flags = f"--nproc={size}", "--max-restarts=0"
        launcher = self.launch(folder, *flags, command=command, **VARIABLES)
        self.assertEqual(launcher.wait(), 0, launcher.read())
        return folder

    def train(self, *flags, groups=1, size=2, shards=2, kills=(), code=0, **options):
        folder = self.folder()
        python, *script = self.command("muster", options)
        faults = Faults(folder)
        for point, step, position in kills:
            faults.arm("kill program", point, position, step=step)
        sizes = {"groups": groups, "size": size, "shards": shards}
        output = self.run_groups(folder, *flags, **sizes, script=script, python=python, code=code)
        self.assertEqual(len(faults.victims()), len(kills), output)
        self.assertEqual(faults.recomputed_steps(), set(), output)
        self.assertNotIn("warning:", output)
        return folder

    def assert_same(self, actual, expected, tolerance):
        results = [torch.load(folder / "result") for folder in (actual, expected)]
        torch.testing.assert_close(*results, rtol=tolerance, atol=tolerance)
        self.assertEqual(checkpoint_files(actual), checkpoint_files(expected))

    def assert_matches_stock(self, shards=2, **options):
        actual = self.train(shards=shards, **options)
        expected = self.stock(**options)
        # The float32 gradients are scaled and added in another order.
        self.assert_same(actual, expected, tolerance=2e-6)
        return actual, expected

    def assert_kills_change_nothing(self, kills, group_counts=(1, 2)):
        expected = self.train(dropout=0.1)
        for groups in group_counts:
            with self.subTest(groups=groups):
                actual = self.train(dropout=0.1, groups=groups, kills=kills)
                self.assert_same(actual, expected, tolerance=0)
                self.assertIsNotNone(final_hashes(expected))
                self.assertEqual(final_hashes(actual), final_hashes(expected))

    def assert_refused(self, message, *flags, **options):
        with self.subTest(message):
            folder = self.train(*flags, code=1, **options)
            self.assertIn(message, (folder / "output").read_text())
            self.assertEqual(Faults(folder).trace(), [])


class TransformersTest(TrainerCase):
    SCRIPT = "fsdp_transformers.py"
    MODULES = ("transformers.trainer", "transformers.trainer_seq2seq", "transformers.models.llama.modeling_llama")

    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(simulated_gpus())

    @pytest.mark.full
    def test_matches_stock_and_either_resumes_from_the_other(self):
        options = {"load_best_model_at_end": True}
        actual, expected = self.assert_matches_stock(**options)
        resumed = self.train(groups=2, resume=f"{expected}/out/checkpoint-2", **options)
        self.assert_same(resumed, self.stock(resume=f"{actual}/out/checkpoint-2", **options), tolerance=2e-6)

    @pytest.mark.full
    def test_mean_loss_on_a_stream_matches_stock(self):
        self.assert_matches_stock(shards=1, mean_loss=True, stream=True, max_steps=4, optim="sgd", eval_on_start=True)

    @pytest.mark.full
    def test_lora_with_activation_checkpointing_matches_stock(self):
        options = {"fsdp_config": {"activation_checkpointing": True}, "dataloader_drop_last": True}
        self.assert_matches_stock(shards=8, lora=True, save_total_limit=1, **options)

    @pytest.mark.full
    def test_job_resumes_with_another_group_size_and_the_same_global_batch(self):
        def run(size, code, accumulation):
            # Filling the last batch would give the two sizes epochs of different lengths.
            options = {"gradient_accumulation_steps": accumulation, "dataloader_drop_last": True}
            python, *script = self.command("muster", options)
            return self.run_groups(folder, groups=1, size=size, shards=1, script=script, python=python, code=code)

        folder = self.folder()
        Faults(folder).arm("raise program", "forward", 0, step=3)
        run(size=2, code=1, accumulation=2)
        self.assertIn("change it back", run(size=4, code=1, accumulation=2))
        self.assertRegex(run(size=4, code=0, accumulation=1), "resum.* step [23]")
        expected = self.train(shards=1, dataloader_drop_last=True)
        weights = [torch.load(each / "result")["weights"] for each in (folder, expected)]
        # The float32 gradients are added in another order.
        torch.testing.assert_close(*weights, rtol=2e-6, atol=2e-6)

    def test_kills_change_nothing(self):
        self.assert_kills_change_nothing([("save", 2, 0), ("forward", 4, 1)], group_counts=[1])

    @pytest.mark.full
    def test_kills_change_nothing_with_two_groups(self):
        self.assert_kills_change_nothing([("save", 2, 0), ("forward", 4, 1)], group_counts=[2])

    @pytest.mark.full
    def test_unsupported_options_are_refused(self):
        self.assert_refused("has not enabled FSDP on the device cpu", use_cpu=True)
        self.assert_refused("does not support FSDP1", fsdp_config={"version": 1})
        self.assert_refused("does not support --elastic-group", "--elastic-group")
        self.assert_refused("--group-size needs a sharded model", fsdp=None)


class LightningTest(TrainerCase):
    SCRIPT = "fsdp_lightning.py"
    MODULES = ("lightning",)

    @pytest.mark.full
    def test_matches_stock_and_either_resumes_from_the_other(self):
        actual, expected = self.assert_matches_stock()
        resumed = self.train(resume=f"{expected}/out/last.ckpt", max_epochs=4)
        self.assert_same(resumed, self.stock(resume=f"{actual}/out/last.ckpt", max_epochs=4), tolerance=2e-6)

    def test_tensor_parallelism_matches_stock(self):
        self.assert_matches_stock(shards=1, layout=[1, 2], sgd=True)

    @pytest.mark.full
    def test_both_kinds_of_parallelism_match_stock_with_single_files(self):
        self.assert_matches_stock(size=4, shards=8, layout=[2, 2], distributed=False)

    @pytest.mark.full
    def test_kills_change_nothing(self):
        self.assert_kills_change_nothing([("save", 6, 0), ("forward", 7, 1)])

    @pytest.mark.full
    def test_unsupported_options_are_refused(self):
        self.assert_refused("does not support strategy='fsdp'", strategy="fsdp")
        self.assert_refused("does not support strategy='deepspeed'", strategy="deepspeed")
        self.assert_refused("do not match --group-size 2", layout=[2, 2], devices="auto")
        self.assert_refused("it needs use_distributed_sampler=True", use_distributed_sampler=False)


def checkpoint_files(folder):
    return {path.relative_to(folder) for path in (folder / "out").rglob("*") if path.name != "muster_state.bin"}
