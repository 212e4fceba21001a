"""A small Lightning module on sequences of unequal length, and the base class of the tests that train it."""

import csv
import logging
import tempfile
import unittest
import warnings
from pathlib import Path
from unittest import mock

import lightning as L
import muster.lightning
import torch
import torch.nn.functional as F
import torchmetrics
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

NUM_TAGS = 3
PADDING = -100


def sequences(count, seed):
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(1, 10, (count,), generator=generator).tolist()
    return [torch.randint(1, 12, (length,), generator=generator) for length in lengths]


def collate(rows):
    return pad_sequence(rows, True), pad_sequence([row % NUM_TAGS for row in rows], True, PADDING)


def loader(count=47, batch_size=10, seed=0, **options):
    """By default five batches. Neither 10 samples nor the last batch's 7 divide evenly into 8 shards."""
    return DataLoader(sequences(count, seed), batch_size, collate_fn=collate, **options)


def validation_loader(count=14, **options):
    return loader(count, 4, seed=1, **options)


class Tagger(L.LightningModule):
    """Reports results in every supported way: `self.log`, torchmetrics, and lists that are read at an epoch's end."""

    def __init__(self, dropout=0.0):
        super().__init__()
        self.save_hyperparameters()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Embedding(12, 8), nn.Dropout(dropout), nn.Linear(8, NUM_TAGS))
        options = {"task": "multiclass", "num_classes": NUM_TAGS}
        self.train_f1 = torchmetrics.F1Score(average="macro", **options)
        self.train_auroc = torchmetrics.AUROC(**options)
        self.mean_loss = torchmetrics.MeanMetric()
        scores = {
            "accuracy": torchmetrics.Accuracy(**options),
            "recall": torchmetrics.Recall(average="macro", **options),
        }
        self.scores = torchmetrics.MetricCollection(scores, prefix="val_")
        self.train_outputs = []
        self.validation_losses = []
        self.best_loss = 100.0

    def forward(self, batch):
        is_token = batch[1] != PADDING
        logits = self.layers(batch[0])[is_token]
        tags = batch[1][is_token]
        return F.cross_entropy(logits, tags), logits.float(), tags

    def training_step(self, batch, batch_idx):
        loss, logits, tags = self(batch)
        self.log("loss", loss, on_epoch=True, prog_bar=True, batch_size=len(tags))
        self.log("tokens", float(len(tags)), on_epoch=True, reduce_fx="sum")
        self.log("longest", float(batch[0].shape[1]), on_step=False, on_epoch=True, reduce_fx="max")
        self.train_f1(logits, tags)
        self.train_auroc.update(logits, tags)
        self.mean_loss.update(loss)
        self.log("f1", self.train_f1, on_epoch=True)
        self.log_dict({"auroc": self.train_auroc, "mean_loss": self.mean_loss}, on_step=False, on_epoch=True)
        self.train_outputs.append({"loss": loss.detach(), "first_tokens": batch[0][:, 0]})
        return {"loss": loss, "loss_denominator": len(tags)}

    def on_train_epoch_end(self):
        self.log("listed_loss", sum(output["loss"] for output in self.train_outputs))
        first_tokens = torch.cat([output["first_tokens"] for output in self.train_outputs])
        self.log("order", (first_tokens * torch.arange(len(first_tokens))).float().mean())
        self.train_outputs.clear()

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        loss, logits, tags = self(batch)
        self.log("val_loss", loss, batch_size=len(tags))
        self.scores.update(logits, tags)
        self.log_dict(self.scores)
        self.validation_losses.append(loss.item())
        return loss

    def on_validation_epoch_end(self):
        median = torch.tensor(self.validation_losses).median().item()
        self.best_loss = min(self.best_loss, median)
        self.log_dict({"median_loss": median, "best_loss": self.best_loss})
        self.validation_losses.clear()

    def test_step(self, batch):
        self.log("test_loss", self(batch)[0], batch_size=1)

    def predict_step(self, batch):
        return self(batch)[1]

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.3, momentum=0.9)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)]


def read_log(folder):
    """Return the rows that a `CSVLogger` has written below a folder."""
    (path,) = Path(folder).glob("lightning_logs/*/metrics.csv")
    with open(path) as file:
        return [{name: float(text) for name, text in row.items() if text} for row in csv.DictReader(file)]


def checkpoint_names(folder):
    return sorted(str(path.relative_to(folder)) for path in Path(folder).rglob("*.ckpt*"))


class LightningTest(unittest.TestCase):
    def setUp(self):
        self.enterContext(warnings.catch_warnings())
        warnings.simplefilter("ignore")
        # The stock trainer causes the one about `LeafSpec` too.
        warnings.filterwarnings("error", "(?!.*LeafSpec)", FutureWarning)
        for name in ("lightning", "lightning.pytorch", "lightning.fabric"):
            logging.getLogger(name).setLevel(logging.ERROR)
        self.messages = []
        handler = logging.Handler()
        handler.emit = lambda record: self.messages.append(record.getMessage())
        logging.getLogger("muster").addHandler(handler)
        self.addCleanup(logging.getLogger("muster").removeHandler, handler)
        for module in ("_fit", "_ddp_fit"):
            self.enterContext(mock.patch(f"muster.lightning.{module}.print_line", self.messages.append))

    def folder(self):
        return Path(self.enterContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))

    def trainer(self, kind=muster.lightning.Trainer, **options):
        folder = options.setdefault("default_root_dir", self.folder())
        quiet = {"enable_progress_bar": False, "enable_model_summary": False}
        return kind(**{"max_epochs": 2, "logger": CSVLogger(folder), "log_every_n_steps": 1, **quiet, **options})

    def fit(self, module, train=None, validation=None, ckpt_path=None, **options):
        trainer = self.trainer(**options)
        loaders = loader() if train is None else train, validation_loader() if validation is None else validation
        trainer.fit(module, *loaders, ckpt_path=ckpt_path)
        return trainer
