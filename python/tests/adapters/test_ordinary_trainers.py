"""Compares both adapters with the stock trainers, for common samplers, optimizers and changes of the batch size."""

import tempfile
import unittest
import warnings
from functools import partial
from unittest import mock

import lightning as L
import muster.lightning
import muster.transformers
import pytest
import schedulefree
import torch
import transformers
from muster._host.rank import InProcessHost
from torch import nn
from torch.utils.data import DataLoader
from torch_ema import ExponentialMovingAverage

ROWS = [{"labels": row} for row in torch.randn(32, 4, generator=torch.Generator().manual_seed(0))]


class Killed(BaseException):
    """Ends a program in the middle of a step."""


def through_a_kill(program, restarted=None, step=5):
    """Interrupt a program when it reports a shard after ``step`` steps, and run it again on the same memory."""

    class Host(InProcessHost):
        def request(self, number, result):
            if number == step and self.step is None and getattr(result, "num_samples", 0):
                saved.append(self.memory.clone())
                raise Killed
            return super().request(number, result)

    def create_host(hello, _, *sizes):
        host = Host(2, hello["total_steps"], *sizes, hello["evaluation"])
        if saved:
            host.step = step
            host.memory[:] = saved[0]
        return host

    saved = []
    with mock.patch("muster._loop.handshake.create_host", create_host):
        try:
            program()
        except Killed:
            return (restarted or program)()
    raise AssertionError("the program was not interrupted")


class Estimated:
    """A batch sampler of length 6, which yields 4, 8 and then 6 batches."""

    def __init__(self):
        # Lightning calls `set_epoch` on a batch sampler's sampler.
        self.epoch = 0
        self.sampler = self

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 6

    def __iter__(self):
        yield from torch.arange(32).view(8, 4)[: (4, 8, 6, 6)[self.epoch]].tolist()


class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(4, 4)

    def forward(self, labels):
        return {"loss": (self.layer(labels) - labels).square().mean()}

    def training_step(self, batch):
        return self(**batch)

    def validation_step(self, batch):
        self.log("loss", self(**batch)["loss"], batch_size=4)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class ScheduleFree(Model):
    def configure_optimizers(self):
        return schedulefree.AdamWScheduleFree(self.parameters(), 0.1)

    def on_train_epoch_start(self):
        self.trainer.optimizers[0].train()

    def on_validation_start(self):
        self.trainer.optimizers[0].eval()


class Averaged(Model):
    def __init__(self):
        super().__init__()
        self.average = ExponentialMovingAverage(self.parameters(), 0.9)

    def on_train_batch_end(self, *_):
        self.average.update()

    def validation_step(self, batch):
        with self.average.average_parameters():
            super().validation_step(batch)


def train(package, size=4, sampler=None, **options):
    class Trainer(package.Trainer):
        def get_train_dataloader(self):
            if sampler is None:
                return super().get_train_dataloader()
            return self.accelerator.prepare(DataLoader(ROWS, batch_sampler=sampler()))

    with tempfile.TemporaryDirectory() as folder:
        args = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=size,
            gradient_accumulation_steps=8 // size,
            learning_rate=0.1,
            eval_strategy="epoch",
            save_strategy="epoch",
            report_to="none",
            disable_tqdm=True,
            use_cpu=True,
            **options,
        )
        trainer = Trainer(Model(), args, train_dataset=ROWS, eval_dataset=ROWS)
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
    evaluations = [entry for entry in trainer.state.log_history if "eval_loss" in entry]
    return trainer.model.state_dict(), torch.tensor(
        [[each[key] for key in ("step", "epoch", "eval_loss")] for each in evaluations]
    )


def train_with_checkpointing(package):
    config = transformers.GPT2Config(vocab_size=2, n_embd=2, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    with tempfile.TemporaryDirectory() as folder:
        args = transformers.TrainingArguments(
            folder, gradient_checkpointing=True, save_strategy="no", report_to="none", disable_tqdm=True, use_cpu=True
        )
        rows = [{"input_ids": [0, 1], "labels": [0, 1]}] * 8
        package.Trainer(transformers.GPT2LMHeadModel(config), args, train_dataset=rows).train()


def fit(package, size=4, sampler=None, module=Model):
    model = module()
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        trainer = package.Trainer(
            default_root_dir=folder,
            max_epochs=3,
            accumulate_grad_batches=8 // size,
            accelerator="cpu",
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        loader = DataLoader(ROWS, batch_sampler=sampler()) if sampler else DataLoader(ROWS, size)
        trainer.fit(model, loader, DataLoader(ROWS, 4))
    return model.state_dict(), trainer.global_step, trainer.callback_metrics["loss"]


@pytest.mark.full
class OrdinaryTrainersTest(unittest.TestCase):
    def compare(self, program, step=5, **options):
        stock, adapter = (L, muster.lightning) if program is fit else (transformers, muster.transformers)
        result = program(adapter, **options)
        # The default tolerance covers the order of float32 sums.
        torch.testing.assert_close(result, program(stock, **options))
        torch.testing.assert_close(
            through_a_kill(partial(program, adapter, **options), step=step), result, rtol=0, atol=0
        )

    def test_sampler_with_an_estimated_length(self):
        for program in train, fit:
            with self.subTest(program.__name__):
                self.compare(program, step=3, sampler=Estimated)

    def test_schedule_free_optimizers_in_transformers(self):
        for name in "adamw", "radam", "sgd":
            with self.subTest(name):
                self.compare(train, step=8, optim=f"schedule_free_{name}", lr_scheduler_type="constant")

    def test_averaged_weights_in_lightning(self):
        for module in ScheduleFree, Averaged:
            with self.subTest(module.__name__):
                self.compare(fit, step=8, module=module)

    def test_space_is_reserved_for_a_moving_average(self):
        class Wide(Averaged):
            def __init__(self):
                super().__init__()
                self.unused = nn.Parameter(torch.zeros(1 << 18))
                self.average = ExponentialMovingAverage(self.parameters(), 0.9)

        with mock.patch("muster.lightning._effects._RESERVE_BYTES", 0):
            self.compare(fit, module=Wide)

    def test_resuming_with_another_batch_size_and_the_same_global_batch(self):
        for program in partial(train, muster.transformers), partial(fit, muster.lightning):
            for before, after in (4, 2), (2, 4):
                with self.subTest(program.func.__name__, before=before):
                    resumed = through_a_kill(partial(program, before), partial(program, after), step=10)
                    torch.testing.assert_close(resumed, program(before))

    def test_transformers_adapter_adds_no_python_warnings(self):
        messages = []
        for package in muster.transformers, transformers:
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                train(package, size=8, dataloader_num_workers=1, load_best_model_at_end=True)
                train_with_checkpointing(package)
            messages.append({f"{each.filename}: {each.message}" for each in caught})
        self.assertEqual(messages[0] - messages[1], set())

    def test_only_the_scripts_own_lightning_barriers_wait(self):
        class Waiting(Model):
            def on_train_end(self):
                self.trainer.strategy.barrier()

        with mock.patch("muster._loop.barrier.BARRIER.wait") as wait:
            fit(muster.lightning, module=Waiting)
        wait.assert_called_once()
