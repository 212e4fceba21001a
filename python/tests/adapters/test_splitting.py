"""Tests the measurement that decides whether the trainers split their batches."""

import os
from functools import cache
from unittest import mock

import lightning as L
import muster.lightning
import muster.transformers
import numpy as np
import torch
import torch.nn.functional as F
import transformers
from lightning_case import LightningTest
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset, default_collate

BATCH_SIZE = 16
NUM_STEPS = 3


def rows():
    """Three batches. Only the last one has sequences of unequal length."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(48, 5, 6, generator=generator)
    y = torch.randint(6, (48, 5), generator=generator)
    y[40:, 2:] = -100
    return [{"x": x[row], "y": y[row]} for row in range(48)]


class Streamed(IterableDataset):
    def __iter__(self):
        return iter(rows())


def mean(model, h, y):
    return h.square().mean()


def hard_negatives(model, h, y):
    return F.cross_entropy(h[:, 0] @ torch.cat([h[:, 1], h[:, 2]]).T, torch.arange(len(h)))


def normalized_advantages(model, h, y):
    advantages = h[:, 0, 0].detach()
    return ((advantages - advantages.mean()) * h[:, 1, 1]).mean()


def only_in_the_gradient(model, h, y):
    return (h.square() + (h - h.detach()) * len(h)).mean()


def noisy(model, h, y):
    h = checkpoint(F.dropout, h, 0.3, use_reentrant=False)
    h = F.scaled_dot_product_attention(h, h, h, dropout_p=0.2)
    time = torch.randint(1, 9, (len(h), 1, 1)) * torch.rand(len(h), 1, 1)
    h = torch.distributions.Normal(h, 0.1).rsample() + time * torch.randn_like(h) + torch.normal(h.detach(), 0.1)
    return (h + torch.zeros_like(h).uniform_(-1, 1)).square().mean()


NOT_MEANS = {
    "hard negatives": hard_negatives,
    "normalized advantages": normalized_advantages,
    "only in the gradient": only_in_the_gradient,
    "batch norm": lambda model, h, y: F.cross_entropy(model.norm(h[:, 0]), y[:, 0]),
    "late unequal lengths": lambda model, h, y: F.cross_entropy(h.mT, y),
    "mean times length": lambda model, h, y: h.square().mean() * len(h),
    "root": lambda model, h, y: h.square().mean().sqrt(),
    "fixed batch size": lambda model, h, y: h.view(BATCH_SIZE, 30).square().mean(),
}


class Model(L.LightningModule):
    """A model for both frameworks. It appends the size of each batch to ``sizes``."""

    def __init__(self, loss, sizes):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(6, 6)
        self.norm = nn.BatchNorm1d(6)
        self.loss = loss
        self.muster_local = ["record"]
        self.record = sizes.append

    def forward(self, x, y):
        self.record(len(x))
        return {"loss": self.loss(self, self.layer(x), y)}

    def training_step(self, batch):
        return self(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


class Cases:
    def train(self, loss, data=None, is_stock=False, **options):
        self.sizes = []
        self.messages.clear()
        model = Model(loss, self.sizes)
        self.fit_model(model, rows() if data is None else data, is_stock, **options)
        self.warnings = [message for message in self.messages if message.startswith("warning")]
        return model.state_dict()

    def test_losses_that_are_not_means_match_the_stock_trainer(self):
        for name, loss in NOT_MEANS.items():
            with self.subTest(name):
                expected = self.train(loss, is_stock=True)
                torch.testing.assert_close(self.train(loss), expected)
                (warning,) = self.warnings
                self.assertRegex(warning, f"stay whole.* stand by.*{self.setting}")

    def test_stream_and_workers_are_measured_too(self):
        loss = NOT_MEANS["late unequal lengths"]
        for options in ({"data": Streamed()}, {"workers": 1}):
            expected = self.train(loss, is_stock=True, **options)
            torch.testing.assert_close(self.train(loss, **options), expected)

    def test_shards_that_the_user_set_are_kept_with_the_measured_difference(self):
        self.train(NOT_MEANS["mean times length"], shards=2)
        self.assertRegex(self.warnings[0], "loss by 50.00% and the gradient by 50.00%.* shards=1")
        self.assertEqual(self.sizes[-1], BATCH_SIZE // 2)

    def test_noise_is_no_difference_and_six_steps_leave_the_result_unchanged(self):
        def with_statistics(model, h, y):
            loss = (h - model.norm.running_mean).square().mean()
            model.norm.running_mean.lerp_(h.detach().mean((0, 1)), 0.5)
            return loss

        for loss in (mean, noisy, with_statistics):
            with self.subTest(loss.__name__):
                with mock.patch.dict(os.environ, MUSTER_MEASURE_SPLIT="0"):
                    expected = self.train(loss)
                    warnings = self.warnings
                torch.testing.assert_close(self.train(loss), expected, atol=0, rtol=0)
                self.assertEqual(self.warnings, warnings)
                self.assertEqual(sum(self.sizes), (6 + NUM_STEPS) * BATCH_SIZE)

    def test_random_mask_is_measured_with_its_uneven_counts(self):
        for draw in (lambda y: torch.rand(y.shape) < 0.7, lambda y: torch.bernoulli(torch.full(y.shape, 0.7)).bool()):
            self.train(lambda model, h, y, draw=draw: h[draw(y)].square().mean())
            self.assertIn("stay whole", self.warnings[0])
            self.train(lambda model, h, y, draw=draw: (h.square() * draw(y)[..., None]).mean())
            self.assertEqual(self.warnings, [])

    def test_cached_random_constant_keeps_its_values(self):
        def create_loss():
            projection = cache(lambda: torch.randn(6, 6, generator=torch.Generator().manual_seed(0)))
            return lambda model, h, y: (h @ projection()).square().mean()

        torch.testing.assert_close(self.train(create_loss()), self.train(create_loss(), is_stock=True))

    def test_term_that_warms_up_from_zero_is_reported(self):
        self.train(lambda model, h, y: h.square().mean() + 0.0 * h.square().sum())
        self.assertRegex(self.warnings[0], "loss is a sum.* shards=1")

    def test_rounding_in_bfloat16_is_no_difference(self):
        def autocast(model, h, y):
            with torch.autocast("cpu"):
                return model.layer(h).square().mean()

        self.train(autocast)
        self.assertEqual(self.warnings, [])

    def test_noise_from_numpy_is_named(self):
        self.train(lambda model, h, y: (h * torch.tensor(np.random.rand(*h.shape))).mean())
        self.assertRegex(self.warnings[0], "NumPy.* stay whole")

    def test_batch_that_does_not_fit_in_memory_is_split(self):
        def limited(model, h, y):
            if len(h) == BATCH_SIZE:
                raise torch.cuda.OutOfMemoryError
            return h.square().mean()

        self.train(limited)
        self.assertIn("does not fit in memory", self.warnings[0])


class LightningSplitting(Cases, LightningTest):
    setting = "accumulate_grad_batches"

    def fit_model(self, model, data, is_stock, workers=0, **options):
        kind = L.Trainer if is_stock else muster.lightning.Trainer
        trainer = self.trainer(kind, max_steps=NUM_STEPS, logger=False, enable_checkpointing=False, **options)
        trainer.fit(model, DataLoader(data, BATCH_SIZE, num_workers=workers))


class TransformersSplitting(Cases, LightningTest):
    setting = "MUSTER_GLOBAL_BATCH_SIZE"

    def fit_model(self, model, data, is_stock, workers=0, **options):
        arguments = transformers.TrainingArguments(
            self.folder(),
            per_device_train_batch_size=BATCH_SIZE,
            max_steps=NUM_STEPS,
            optim="sgd",
            learning_rate=0.05,
            max_grad_norm=0,
            dataloader_num_workers=workers,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            use_cpu=True,
        )
        kind = transformers.Trainer if is_stock else muster.transformers.Trainer
        trainer = kind(model, arguments, default_collate, data, **options)
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()

    def test_counters_and_queues_of_the_model_start_unchanged(self):
        def with_queue(model, h, y):
            model.num_calls = getattr(model, "num_calls", 0) + 1
            model.queue = [*getattr(model, "queue", []), h.detach()]
            return hard_negatives(model, h + sum(model.queue), y) / model.num_calls

        expected = self.train(with_queue, is_stock=True)
        torch.testing.assert_close(self.train(with_queue), expected)
