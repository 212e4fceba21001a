"""The adapters train and validate on the batches that the stock frameworks get from a loader's own iteration."""

import tempfile
import unittest

import accelerate
import lightning.pytorch as L
import muster.accelerate
import muster.lightning
import muster.transformers
import own_loaders as own
import pytest
import torch
import transformers
from lightning_case import LightningTest
from loops import INPUTS, LABELS, classify, two_layers
from muster.transformers._rounds import in_rounds
from restart_simulation import flat_weights, run_program
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset


def rows():
    return TensorDataset(INPUTS.clone(), LABELS.clone())


class Streamed(IterableDataset):
    def __iter__(self):
        return zip(INPUTS, LABELS, strict=True)


def assert_close(found, expected):
    # The shards' gradients are scaled and added in another order.
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = two_layers()
        self.hooked = []

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.hooked.append(float(batch[0].sum()))

    def training_step(self, batch):
        return classify(self.layers, *batch)

    def validation_step(self, batch):
        self.log("validation", classify(self.layers, *batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class LightningLoaderTest(LightningTest):
    @pytest.mark.full
    def test_fit_matches_the_stock_trainer_through_restarts(self):
        for create in (
            lambda: own.Scaling(rows(), 3),
            lambda: own.Scaling(Streamed(), 3),
            lambda: own.Threaded(rows(), 3, repeats=3),
            lambda: own.Filtering(rows(), 3),
            lambda: own.Prefetching(DataLoader(rows(), 3)),
            lambda: own.Wrapper(DataLoader(rows(), 3)),
            lambda: own.Slicing(rows(), 3),
        ):

            def fit(create=create, **options):
                module = Classifier()
                trainer = self.fit(module, create(), create(), accumulate_grad_batches=2, **options)
                return flat_weights(module), module.hooked, trainer.callback_metrics["validation"]

            with self.subTest(type(create()).__name__):
                found, _, _ = run_program(lambda: fit(shards=4, logger=False, enable_checkpointing=False))
                assert_close(found, fit(kind=L.Trainer))
                restarted, _, _ = run_program(
                    lambda: fit(shards=4, logger=False, enable_checkpointing=False), [2, 3, 4]
                )
                torch.testing.assert_close(restarted, found, rtol=0, atol=0)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = two_layers()

    def forward(self, inputs, labels):
        return {"loss": classify(self.layers, inputs, labels)}


class Naming(own.Wrapper):
    def __iter__(self):
        return ({"inputs": inputs / 4, "labels": labels} for inputs, labels in self.loader)


class NamingSubclass(DataLoader):
    def __iter__(self):
        return iter(Naming(super().__iter__()))


class TransformersLoaderTest(unittest.TestCase):
    def train(self, base, create, **options):
        class Trainer(base):
            def get_train_dataloader(self):
                return create(self)

            def get_eval_dataloader(self, *_):
                return NamingSubclass(rows(), 4)

        settings = {"per_device_train_batch_size": 4, "per_device_eval_batch_size": 4, "gradient_accumulation_steps": 2}
        settings |= {"eval_strategy": "epoch", "save_strategy": "no", "num_train_epochs": 3, "learning_rate": 0.01}
        folder = self.enterContext(tempfile.TemporaryDirectory())
        arguments = transformers.TrainingArguments(folder, use_cpu=True, report_to=[], disable_tqdm=True, **settings)
        trainer = Trainer(Model(), arguments, train_dataset=rows(), eval_dataset=rows(), **options)
        trainer.train()
        return flat_weights(trainer.model), [
            row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row
        ]

    def test_train_matches_the_stock_trainer_through_restarts(self):
        for create in (
            lambda _: NamingSubclass(rows(), 4),
            lambda _: Naming(DataLoader(rows(), 4)),
            lambda trainer: Naming(trainer.accelerator.prepare(DataLoader(rows(), 4))),
        ):

            def program(create=create):
                return self.train(muster.transformers.Trainer, create, shards=4)

            found, _, _ = run_program(program)
            assert_close(found, self.train(transformers.Trainer, create))
            torch.testing.assert_close(run_program(program, [1, 2, 3])[0], found, rtol=0, atol=0)

    def test_loader_that_several_processes_cannot_divide_is_refused_by_name(self):
        with self.assertRaisesRegex(ValueError, "get_train_dataloader returned a NamingSubclass"):
            in_rounds(NamingSubclass(rows(), 4), width=2, even_batches=True)


class AccelerateLoaderTest(unittest.TestCase):
    def test_prepared_loader_matches_stock_accelerate_which_rebuilds_it(self):
        def train(accelerator, data, epochs):
            torch.manual_seed(0)
            model = two_layers()
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            model, optimizer, loader = accelerator.prepare(model, optimizer, own.Scaling(data, 4))
            for _ in epochs(range(2)):
                for batch in loader:
                    accelerator.backward(classify(model, *batch))
                    optimizer.step()
                    optimizer.zero_grad()
            return flat_weights(model)

        for data in rows(), Streamed():
            expected = train(accelerate.Accelerator(cpu=True), data, iter)
            accelerator = muster.accelerate.Accelerator(cpu=True)
            assert_close(train(accelerator, data, accelerator.epochs), expected)

    def test_map_batches_gets_the_batches_of_a_plain_loop(self):
        accelerator = muster.accelerate.Accelerator(cpu=True)
        for loader in own.Threaded(rows(), 3, repeats=2), own.Prefetching(DataLoader(rows(), 3)):
            found = accelerator.map_batches(lambda batch: batch[0].tolist(), loader)
            self.assertEqual(found, [inputs.tolist() for inputs, _ in loader])
