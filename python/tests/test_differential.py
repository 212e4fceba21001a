"""Generates small training loops from seeds, and compares ``muster.Run`` with plain PyTorch on the same batches.

Each loop must match within rounding error and print no warning, unless it has a feature that makes a match impossible.
It must then produce that feature's warning or error. SEEDS selects other seeds, such as SEEDS=200:5000.
"""

import os
import random
import unittest
from collections import Counter
from unittest import mock

import muster
import pytest
import torch
import torch.nn.functional as F
from loops import PlainStep, captured_warnings
from muster._data.samples import Samples
from torch import nn, optim
from torch.optim import lr_scheduler
from torch.utils.data import TensorDataset

NUM_STEPS = 8
CLASS_WEIGHTS = torch.tensor([1.0, 0.25, 5.0])

# Adaptive optimizers divide by the gradient's magnitude, so a large epsilon keeps them from amplifying rounding errors.
OPTIMIZERS = [
    lambda groups: optim.SGD(groups, 0.1),
    lambda groups: optim.SGD(groups, 0.05, momentum=0.9, nesterov=True, weight_decay=0.1),
    lambda groups: optim.Adam(groups, 0.02, eps=1e-3, amsgrad=True),
    lambda groups: optim.AdamW(groups, 0.02, eps=1e-3, weight_decay=0.5),
    lambda groups: optim.RMSprop(groups, 0.005, eps=1e-3, momentum=0.5),
    lambda groups: optim.Adagrad(groups, 0.05, eps=1e-3),
    lambda groups: optim.NAdam(groups, 0.02, eps=1e-3),
]
SCHEDULERS = [
    lambda optimizer: None,
    lambda optimizer: lr_scheduler.StepLR(optimizer, 3, 0.5),
    lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, NUM_STEPS),
    lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 3)),
]

# Each loss takes logits and padded labels, and is paired with a function for its denominator if that varies between
# micro-batches.
LOSSES = {
    "mean": (lambda logits, y: F.cross_entropy(logits[:, 0], y[:, 0], label_smoothing=0.1), None),
    "sum per sample": (lambda logits, y: logits.square().sum() / len(y) / 10, None),
    "tokens": (lambda logits, y: F.cross_entropy(logits.mT, y), lambda y: (y >= 0).sum()),
    "mask": (lambda logits, y: (logits[..., 0].cos() * (y >= 0)).sum() / (y >= 0).sum(), lambda y: (y >= 0).sum()),
    "classes": (
        lambda logits, y: F.cross_entropy(logits.flatten(0, 1), y.flatten(), CLASS_WEIGHTS),
        lambda y: CLASS_WEIGHTS[y[y >= 0]].sum(),
    ),
    "sum": (lambda logits, y: F.cross_entropy(logits[:, 0], y[:, 0], reduction="sum") / 3.3, None),
    "root": (lambda logits, y: logits.square().mean().sqrt(), None),
    "contrastive": (lambda logits, y: F.cross_entropy(logits[:, 0] @ logits[:, 1].T, torch.arange(len(y))), None),
}
LOSS_WARNINGS = {"sum": "is a sum over", "root": "not a mean over samples", "contrastive": "in-batch negatives"}


class Model(nn.Module):
    def __init__(self, norm, buffer):
        super().__init__()
        self.first = nn.Linear(4, 6)
        self.occasional = nn.Linear(6, 6)
        self.last = nn.Linear(6, 3)
        self.norm = {"none": nn.Identity(), "layer": nn.LayerNorm(6), "batch": nn.BatchNorm1d(6)}[norm]
        self.register_buffer("mean", torch.zeros(4))
        self.buffer = buffer

    def forward(self, x, is_deep):
        hidden = self.norm(self.first(x - self.mean).flatten(0, 1)).view(*x.shape[:2], -1).tanh()
        if self.buffer == "in place":
            self.mean.lerp_(x.mean((0, 1)), 0.1)
        elif self.buffer == "assigned":
            self.mean = self.mean.lerp(x.mean((0, 1)), 0.1)
        return self.last(hidden + self.occasional(hidden) if is_deep else hidden)


class Loop:
    """A training loop with random features."""

    def __init__(self, seed):
        choose = random.Random(seed).choice
        self.seed = seed
        self.shards = choose([1, 2, 3, 4, 5, 8])
        self.batch_size = self.shards * choose([1, 2, 5])
        self.optimizer = choose(OPTIMIZERS)
        self.scheduler = choose(SCHEDULERS)
        self.loss = choose(["mean", "sum per sample", "tokens", "mask", "classes"] * 4 + [*LOSS_WARNINGS])
        self.calls_weigh, self.has_groups, self.is_clipped = (choose([True, True, True, False]) for _ in range(3))
        self.norm = choose(["none", "layer"] * 5 + ["batch"])
        self.buffer = choose(["constant"] * 6 + ["in place", "assigned"])
        self.freezing = choose(["never", "always", "from step 3", "in odd steps"])
        self.update = choose(["every step"] * 9 + ["discard", "accumulate"])
        self.passes_scheduler = choose([True] * 11 + [False])
        torch.manual_seed(seed)
        # Batches span epochs, and sequences have different lengths.
        num_samples = self.batch_size * 2 + choose([0, 1, 3])
        is_padding = torch.arange(5) >= torch.randint(1, 6, (num_samples, 1))
        labels = torch.randint(3, (num_samples, 5)).masked_fill(is_padding, -100)
        self.data = TensorDataset(torch.randn(num_samples, 5, 4) + 1, labels)

    def train(self, uses_muster):
        """Return the initial and final values of the model, as vectors."""
        torch.manual_seed(self.seed)
        model = Model(self.norm, self.buffer)
        model.first.requires_grad_(self.freezing != "always")
        initial = self.vector(model)
        groups = [{"params": list(model.parameters())[:2], "lr": 0.01}, {"params": list(model.parameters())[2:]}]
        optimizer = self.optimizer(groups if self.has_groups else model.parameters())
        scheduler = self.scheduler(optimizer)
        if uses_muster:
            others = [scheduler] if scheduler and self.passes_scheduler else []
            run = muster.Run(model, optimizer, *others, seed=self.seed, shards=self.shards)
            steps = run.steps(self.data, self.batch_size, (NUM_STEPS - 0.5) * self.batch_size / len(self.data))
        else:
            samples = Samples(self.data, self.batch_size, self.seed)
            steps = [PlainStep([samples.read(number, 0, 1)]) for number in range(NUM_STEPS)]
        loss, weight = LOSSES[self.loss]
        for number, step in enumerate(steps):
            if self.update != "accumulate" or number % 2 == 0:
                optimizer.zero_grad(set_to_none=True)
            if self.freezing not in ("never", "always"):
                model.first.requires_grad_(number < 3 if self.freezing == "from step 3" else number % 2 == 0)
            for x, y in step:
                loss(model(x, number % 3 == 0), y).backward()
                if weight and self.calls_weigh:
                    step.weigh(weight(y))
            if self.is_clipped:
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            if self.update == "every step" or number % 2 == 1:
                optimizer.step()
                if scheduler:
                    scheduler.step()
        return initial, self.vector(model)

    @property
    def has_unsaved_scheduler(self):
        return self.scheduler is not SCHEDULERS[0] and not self.passes_scheduler

    def vector(self, model):
        return torch.cat([value.flatten().float() for value in model.state_dict().values()])

    def expected_warnings(self):
        """Return the expected warnings that explain a different result, and the other expected warnings."""
        mismatch_warnings = set()
        others = set()
        if self.shards > 1:
            if self.loss in LOSS_WARNINGS:
                mismatch_warnings.add(LOSS_WARNINGS[self.loss])
            if LOSSES[self.loss][1] and not self.calls_weigh:
                mismatch_warnings.add("step.weigh(n)")
            if self.norm == "batch":
                mismatch_warnings.add("batch normalization")
            if self.buffer != "constant":
                others.add("changes the buffer mean")
        if self.has_unsaved_scheduler:
            others.add("scheduler was not passed")
        return mismatch_warnings, others


class DifferentialTest(unittest.TestCase):
    def check(self, loop):
        """Check one loop, and return its outcome."""
        if loop.update == "accumulate":
            with captured_warnings(), self.assertRaisesRegex(RuntimeError, "cannot accumulate"):
                loop.train(uses_muster=True)
            return "refused"
        if loop.has_unsaved_scheduler:
            with captured_warnings(), self.assertRaisesRegex(RuntimeError, "MUSTER_ALLOW=unsaved-scheduler"):
                loop.train(uses_muster=True)
        initial, expected = loop.train(uses_muster=False)
        with captured_warnings() as warnings, mock.patch.dict(os.environ, MUSTER_ALLOW="unsaved-scheduler"):
            _, found = loop.train(uses_muster=True)
        mismatch_warnings, others = loop.expected_warnings()
        for phrase in mismatch_warnings | others:
            self.assertTrue(any(phrase in warning for warning in warnings), (phrase, warnings))
        if mismatch_warnings:
            return "warned"
        self.assertEqual(len(warnings), len(others), warnings)
        # Rounding in float32 causes about 1e-6 of relative error; omitting a shard's weight causes more than 1e-2.
        self.assertLessEqual(float((found - expected).norm()), 1e-4 * float((expected - initial).norm()))
        return "agreed"

    def count_outcomes(self, seeds):
        outcomes = Counter()
        for seed in seeds:
            with self.subTest(seed=seed):
                outcomes[self.check(Loop(seed))] += 1
        return outcomes

    def test_first_generated_loops_agree_with_plain_pytorch_or_are_reported(self):
        self.assertGreater(self.count_outcomes(range(30))["agreed"], 15)

    @pytest.mark.full
    def test_generated_loops_agree_with_plain_pytorch_or_are_reported(self):
        outcomes = self.count_outcomes(range(*map(int, os.environ.get("SEEDS", "0:200").split(":"))))
        if "SEEDS" in os.environ:
            print(dict(outcomes))
        else:
            self.assertEqual(outcomes.keys(), {"agreed", "warned", "refused"})
            self.assertGreater(outcomes["agreed"], 120)
