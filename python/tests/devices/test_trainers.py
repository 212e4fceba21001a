"""Tests of both trainers in a single process, with a model on a GPU."""

import logging
import tempfile
import unittest
from unittest import mock

import lightning as L
import muster.lightning
import muster.transformers
import torch
import transformers
from device_case import GPU
from loops import captured_warnings
from muster.lightning._attributes import Attributes
from muster.lightning._merge import Merger
from torch import nn
from torch.utils.data import DataLoader


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(2, device=GPU))
        self.collected = []
        self.seen = set()

    def forward(self, rows):
        return {"loss": (rows.to(GPU) * self.weight).square().mean()}

    def training_step(self, batch, index):
        return {**self(batch), "pair": (batch, batch.cpu())}

    def validation_step(self, batch, index):
        self.collected.append((batch, batch.cpu()))
        return batch, batch.cpu()

    def on_train_batch_end(self, outputs, batch, index):
        self.record("training", outputs["pair"])

    def on_validation_batch_end(self, outputs, batch, index):
        self.record("validation", outputs)

    def on_validation_epoch_end(self):
        self.record("collected", self.collected.pop())

    def record(self, name, pair):
        self.seen.add((name, *(tensor.device.type for tensor in pair)))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class TrainerTest(unittest.TestCase):
    def setUp(self):
        logging.getLogger("lightning.pytorch.utilities.rank_zero").setLevel(logging.ERROR)
        self.folder = self.enterContext(tempfile.TemporaryDirectory())
        self.addCleanup(torch.use_deterministic_algorithms, False)
        self.addCleanup(setattr, torch.backends.cudnn, "benchmark", False)

    def fit(self, **options):
        trainer = muster.lightning.Trainer(
            accelerator="gpu",
            devices=1,
            default_root_dir=self.folder,
            barebones=True,
            max_epochs=1,
            shards=2,
            **options,
        )
        module = Module()
        loader = DataLoader(torch.arange(12.0).view(6, 2), batch_size=6)
        with captured_warnings() as warnings:
            trainer.fit(module, loader, loader)
        return module, str(warnings)

    def test_lightning_hooks_receive_tensors_on_their_device(self):
        module, _ = self.fit()
        self.assertEqual(module.seen, {(name, "cuda", "cpu") for name in ("training", "validation", "collected")})

    def test_lightning_job_of_an_earlier_release_keeps_collecting_on_the_cpu(self):
        def resume(state):
            module = Module().to(GPU)
            attributes = Attributes(mock.Mock(lightning_module=module, datamodule=None, callbacks=[]))
            attributes.load_state_dict(state)
            addition = ("append", ("Module", "collected"), [torch.ones(1, device=GPU)])
            attributes.replay([attributes.pack([addition])], Merger([1]))
            return module.collected[0].device.type, attributes.state_dict()

        device, state = resume({"is_per_sample": [], "values": []})
        self.assertEqual((device, resume(state)[0]), ("cpu", "cpu"))
        self.assertEqual(resume({"is_per_sample": []})[0], "cuda")

    def test_lightning_is_deterministic_unless_that_is_turned_off(self):
        cases = [(None, 2, "is ignored"), (False, 0, "vary from run to run")]
        for deterministic, mode, warning in cases:
            self.assertIn(warning, self.fit(deterministic=deterministic, benchmark=True)[1])
            self.assertEqual(torch.get_deterministic_debug_mode(), mode)
            self.assertEqual(torch.backends.cudnn.benchmark, deterministic is False)

    def test_transformers_steps_receive_batches_on_the_device(self):
        seen = set()

        class Trainer(muster.transformers.Trainer):
            def training_step(self, model, inputs, num_items_in_batch):
                seen.add(("training", inputs["rows"].device.type))
                return super().training_step(model, inputs, num_items_in_batch)

            def prediction_step(self, model, inputs, *args, **kwargs):
                seen.add(("evaluation", inputs["rows"].device.type))
                return model(**inputs)["loss"], None, None

        schedule = {"max_steps": 1, "eval_strategy": "steps", "eval_steps": 1, "save_strategy": "no"}
        args = transformers.TrainingArguments(self.folder, optim="sgd", report_to=[], disable_tqdm=True, **schedule)
        args._n_gpu = 1
        rows = [{"rows": torch.ones(2)}] * 8
        Trainer(Module(), args, train_dataset=rows, eval_dataset=rows, shards=1).train()
        self.assertEqual(seen, {("training", "cuda"), ("evaluation", "cuda")})

    def test_transformers_is_deterministic_unless_that_is_turned_off(self):
        for options, mode in [({"deterministic": False}, 0), ({}, 2)]:
            torch.use_deterministic_algorithms(False)
            args = transformers.TrainingArguments(
                self.folder, max_steps=1, optim="sgd", save_strategy="no", report_to=[], disable_tqdm=True
            )
            rows = [{"rows": torch.ones(2)}] * 8
            # The process sees all GPUs, which the trainer would use through DataParallel.
            args._n_gpu = 1
            muster.transformers.Trainer(Module(), args, train_dataset=rows, shards=1, **options).train()
            self.assertEqual(torch.get_deterministic_debug_mode(), mode)
