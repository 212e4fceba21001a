"""Tests of the optimizers and quantized weights of bitsandbytes and torchao, and of Muon, against plain PyTorch."""

import tempfile
import unittest
import warnings
from functools import partial
from pathlib import Path
from unittest import mock

import lightning as L
import muster.lightning
import muster.transformers
import torch
import transformers
from muster._tensors.subclasses import flatten
from safetensors.torch import load_file
from test_ordinary_trainers import ROWS, Model, fit, through_a_kill
from torch import nn

try:
    import bitsandbytes as bnb
    import torchao.optim
    from torchao.quantization import Int8WeightOnlyConfig, quantize_
except ModuleNotFoundError as error:
    raise unittest.SkipTest(f"{error.name} is not installed") from error

assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0)


class Wide(Model):
    """A model whose embedding and middle layer are just large enough for 8-bit optimizer state."""

    def __init__(self, quantize=None):
        super().__init__()
        self.layer = nn.Sequential(nn.Linear(4, 64), nn.Linear(64, 64), nn.Linear(64, 4))
        self.embedding = nn.Embedding(1024, 4)
        if quantize:
            self.layer[1] = quantize().requires_grad_(False)

    def forward(self, labels):
        return super().forward(labels + self.embedding.weight[0])

    def configure_optimizers(self):
        return bnb.optim.AdamW8bit(self.parameters())


def four_bit():
    layer = bnb.nn.Linear4bit(64, 64, compute_dtype=torch.bfloat16, quant_type="nf4").to("cpu")
    # With this, the layer would repack its weights in an evaluation, as it does on newer CPUs.
    layer.support_avx512bf16_for_cpu = True
    return layer


def default_four_bit():
    return bnb.nn.Linear4bit(64, 64).to("cpu")


def eight_bit():
    return bnb.nn.Linear8bitLt(64, 64, has_fp16_weights=False, threshold=1.0).to("cpu")


def subclass():
    layer = nn.Linear(64, 64)
    quantize_(layer, Int8WeightOnlyConfig())
    return layer


def muon_and_adamw(parameters):
    matrices, vectors = ([each for each in parameters if each.dim() == dim] for dim in (2, 1))
    return [torch.optim.Muon(matrices), torch.optim.AdamW(vectors)]


def state_of(model, optimizers):
    states = [dict(flatten(part.state.get(parameter, {}))) for part in optimizers for parameter in model.parameters()]
    return dict(flatten(model.state_dict())), states


def loop(create, quantize=None, is_plain=False, export=None):
    """Train with the same sample in both shards, so that their mean is exactly the gradient of a plain loop."""
    model = Wide(quantize)
    optimizers = create(list(model.parameters()))
    optimizers = optimizers if isinstance(optimizers, list) else [optimizers]
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.9)
    steps = [[0]] * 4
    if not is_plain:
        run = muster.Run(model, *optimizers, schedule, shards=2)
        run.evaluate(ROWS[:2], lambda batch: model(**batch), every=2, batch_size=1)
        run._warnings.topics.add("duplicates")
        steps = run.steps(count=4)
    for step in steps:
        model.zero_grad()
        for _ in step:
            model(ROWS[schedule.last_epoch]["labels"][None])["loss"].backward()
        for part in (*optimizers, schedule):
            part.step()
    if export:
        run.export(export)
    return state_of(model, optimizers)


class QuantizationTest(unittest.TestCase):
    def setUp(self):
        # Compiling torchao's step would take most of the time.
        self.enterContext(mock.patch("torch.compile", lambda function, **_: function))
        self.enterContext(warnings.catch_warnings(action="ignore"))
        self.addCleanup(bnb.optim.GlobalOptimManager.get_instance().initialize)

    def folder(self):
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def train(self, optim, package=muster.transformers, folder=None, checkpoint=None, quantize=None):
        options = {"report_to": "none", "disable_tqdm": True, "use_cpu": True, "eval_on_start": True}
        options.update(per_device_train_batch_size=4, gradient_accumulation_steps=2)
        args = transformers.TrainingArguments(
            folder or self.folder(), optim=optim, max_steps=4, save_steps=2, **options
        )
        trainer = package.Trainer(Wide(quantize), args, train_dataset=ROWS, eval_dataset=ROWS[:2])
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train(checkpoint and str(checkpoint))
        return state_of(trainer.model, [trainer.optimizer])

    def test_optimizers_equal_a_plain_loop_through_a_kill(self):
        kinds = [
            bnb.optim.AdamW8bit,
            partial(bnb.optim.PagedLion8bit, min_8bit_size=64),
            partial(bnb.optim.AdEMAMix8bit, t_alpha=3),
            bnb.optim.PagedAdamW32bit,
            torchao.optim.AdamW8bit,
            torchao.optim.AdamW4bit,
            torchao.optim.AdamWFp8,
            muon_and_adamw,
        ]
        for create in kinds:
            with self.subTest(create):
                assert_equal(through_a_kill(partial(loop, create), step=2), loop(create, is_plain=True))

    def test_frozen_quantized_weights_equal_a_plain_loop_and_are_exported(self):
        for quantize in four_bit, default_four_bit, eight_bit, subclass:
            with self.subTest(quantize.__name__), self.assertNoLogs("muster"):
                program = partial(loop, bnb.optim.AdamW8bit, quantize)
                path = self.folder() / "weights.safetensors"
                expected = program(is_plain=True)
                assert_equal(through_a_kill(partial(program, export=path), step=3), expected)
                assert_equal(load_file(path), expected[0])

    def test_transformers_resumes_from_kills_and_from_its_checkpoints(self):
        # The trainer gives embeddings a 32-bit state in bitsandbytes.
        cases = [("paged_adamw_8bit", "state1", torch.float32), ("adamw_torch_4bit", "exp_avg.codes", torch.uint8)]
        for optim, key, embedding_dtype in cases:
            with self.subTest(optim):
                folder = self.folder()
                weights, states = expected = self.train(optim, folder=folder)
                self.assertEqual([states[index][key].dtype for index in (2, 6)], [torch.uint8, embedding_dtype])
                assert_equal(through_a_kill(partial(self.train, optim), step=3), expected)
                assert_equal(self.train(optim, checkpoint=folder / "checkpoint-2"), expected)
                assert_equal(self.train(optim, transformers, checkpoint=folder / "checkpoint-2")[0], weights)

    def test_transformers_trains_on_quantized_layers(self):
        for quantize in four_bit, eight_bit:
            with self.subTest(quantize.__name__), self.assertNoLogs("muster"):
                program = partial(self.train, "adamw_8bit", quantize=quantize)
                assert_equal(through_a_kill(program, step=3), program())

    def test_lightning_equals_the_stock_trainer_through_a_kill(self):
        assert_equal(through_a_kill(partial(fit, muster.lightning, module=Wide))[0], fit(L, module=Wide)[0])

    def test_trainable_parts_of_quantized_layers_are_refused(self):
        layer = four_bit()
        muster.Run(layer, torch.optim.SGD([layer.bias]))
        with self.assertRaisesRegex(TypeError, "convert the trainable .*bias from torch.float32 to torch.bfloat16"):
            layer(torch.ones(1, 64))
        layer = subclass().requires_grad_()
        with self.assertRaisesRegex(TypeError, "weight is a .*trains only plain tensors"):
            muster.Run(layer, torch.optim.SGD(layer.parameters()))
