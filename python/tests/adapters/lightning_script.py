"""Trains a `Tagger` with dropout, and writes its results. Command-line arguments select variations of the script."""

import copy
import hashlib
import json
import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

import muster.lightning as L
import torch
from kills import kill_point
from lightning.pytorch.callbacks import EarlyStopping, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.plugins import TorchCheckpointIO
from lightning_case import Tagger, collate, loader, sequences, validation_loader
from torch.utils.data import DataLoader

# Each argument is NAME or NAME=VALUE.
VARIATIONS = {}
for argument in sys.argv[1:]:
    name, _, value = argument.partition("=")
    VARIATIONS[name] = value


def maybe_kill(name):
    kill_point(name, trainer.global_step, trainer.is_global_zero)


class Model(Tagger):
    def training_step(self, batch, batch_idx):
        output = super().training_step(batch, batch_idx)
        maybe_kill("forward")
        return output

    def validation_step(self, batch, batch_idx):
        super().validation_step(batch, batch_idx)
        maybe_kill("validation")

    def on_train_batch_end(self, *_):
        maybe_kill("update")

    def on_validation_end(self):
        maybe_kill("validation end")

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.05)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.5, patience=0)
        warmup = torch.optim.lr_scheduler.LinearLR(optimizer, 0.2, total_iters=4)

        return [optimizer], [{"scheduler": plateau, "monitor": "val_loss"}, {"scheduler": warmup, "interval": "step"}]

    def lr_scheduler_step(self, scheduler, metric):
        super().lr_scheduler_step(scheduler, metric)
        if metric is not None:
            # Make the learning rate depend on collected outputs, so that a lost or repeated output changes the weights.
            logged = self.trainer.callback_metrics
            names = ("listed_loss", "order", "auroc", "f1_epoch", "loss_epoch", "val_recall", "best_loss")
            scheduler.optimizer.param_groups[0]["lr"] *= 1 + sum(float(logged[name]) for name in names) / 1000


class Averaged(Model):
    """Has a frozen moving average of its layers, and a hyperparameter and a dataset that change in every epoch."""

    def __init__(self, dropout):
        super().__init__(dropout)
        self.average = copy.deepcopy(self.layers).requires_grad_(False)
        self.hparams.decay = 0.5

    def on_train_epoch_start(self):
        self.hparams.decay *= 0.9
        self.trainer.train_dataloader.dataset.max_length += 1

    def on_train_batch_end(self, *_):
        for average, parameter in zip(self.average.parameters(), self.layers.parameters(), strict=True):
            average.data.lerp_(parameter.data, self.hparams.decay)


class MovingAverages(L.Callback):
    """Keeps moving averages in a list and in a model, and updates them through `.data`."""

    def on_train_start(self, _, module):
        self.weights = list(module.layers.parameters())
        self.list_average = [weight.detach().clone() for weight in self.weights]
        self.model = Tagger()

    def on_train_batch_end(self, *_):
        for weight, list_average, model_average in zip(
            self.weights, self.list_average, self.model.parameters(), strict=True
        ):
            list_average.data.lerp_(weight.data, 0.1)
            model_average.data.lerp_(weight.data, 0.2)

    def on_train_end(self, *_):
        for weight, list_average, model_average in zip(
            self.weights, self.list_average, self.model.parameters(), strict=True
        ):
            weight.data.copy_(list_average + model_average)


class Curriculum:
    def __init__(self):
        self.rows = sequences(47, 0)
        self.max_length = 2
        self.num_reads = 0

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        # This differs between ranks, so it must stay out of the state.
        self.num_reads += 1
        return self.rows[index][: self.max_length]


class Data(L.LightningDataModule):
    def prepare_data(self):
        with open("prepared", "a") as file:
            file.write("once\n")

    def train_dataloader(self):
        assert Path("prepared").exists()
        if "averages" in VARIATIONS:
            return DataLoader(Curriculum(), 10, collate_fn=collate)
        return loader(shuffle=True, num_workers=int(VARIATIONS.get("workers", 0)))

    def val_dataloader(self):
        return validation_loader()


class InterruptedIO(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_text("half a file")
        maybe_kill("save")
        super().save_checkpoint(checkpoint, path, storage_options)


class Timing(L.Callback):
    """Logs a value that differs between ranks, from a clock reading."""

    def on_train_epoch_start(self, *_):
        self.began = time.monotonic()

    def on_train_epoch_end(self, _, module):
        module.log("seconds", time.monotonic() - self.began)


class StopOneRank(L.Callback):
    """Stops only one rank, at the point given by `stop_alone=HOOK:STEP:RANK`."""

    def _stop(self, trainer, hook):
        if VARIATIONS.get("stop_alone") == f"{hook}:{trainer.global_step}:{int(not trainer.is_global_zero)}":
            trainer.should_stop = True


for hook in ("train_start", "train_epoch_start", "train_batch_end", "validation_end", "train_epoch_end"):
    setattr(StopOneRank, f"on_{hook}", lambda self, trainer, *_, hook=hook: self._stop(trainer, hook))


def digest(state):
    return hashlib.sha256(b"".join(value.numpy().tobytes() for value in state.values())).hexdigest()[:16]


L.seed_everything(1)
best = ModelCheckpoint(filename="best", monitor="val_loss", save_top_k=2, save_last=True)
periodic = ModelCheckpoint(filename="{step}", every_n_train_steps=3, save_top_k=-1)
best.save_weights_only = periodic.save_weights_only = "weights_only" in VARIATIONS
if "last" in VARIATIONS:
    best.dirpath = os.path.realpath("kept")
trainer = L.Trainer(
    max_epochs=int(VARIATIONS.get("epochs", 9)),
    min_epochs=int(VARIATIONS.get("min_epochs", 0)),
    gradient_clip_val=0.5,
    # Stops after the third epoch, at step 15.
    callbacks=[best, periodic, EarlyStopping("val_loss", mode="max", patience=2), Timing(), StopOneRank()],
    logger=[CSVLogger("."), *([TensorBoardLogger(".", "board")] if "tensorboard" in VARIATIONS else [])],
    plugins=[InterruptedIO()],
    log_every_n_steps=50 if "rates" in VARIATIONS else 1,
    enable_model_summary=False,
    shards=4,
)
if VARIATIONS.get("averages") == "all":
    trainer.callbacks.insert(0, MovingAverages())
if "rates" in VARIATIONS:
    trainer.callbacks.insert(0, LearningRateMonitor("epoch"))
model = (Averaged if "averages" in VARIATIONS else Model)(dropout=0.2)
trainer.fit(model, Data(), ckpt_path="last" if "last" in VARIATIONS else None)
files = {str(path): torch.load(path) for path in sorted(Path().rglob("*.ckpt"))}
result = {
    "weights": digest(trainer.model.state_dict()),
    "step": trainer.global_step,
    "metrics": {name: float(value) for name, value in trainer.callback_metrics.items() if name != "seconds"},
    "files": {
        path: [saved["global_step"], saved["epoch"], digest(saved["state_dict"])] for path, saved in files.items()
    },
    "best": os.path.relpath(best.best_model_path),
    "test": trainer.test(dataloaders=validation_loader(), ckpt_path="best", verbose=False),
}
maybe_kill("after fit")
if trainer.is_global_zero:
    Path("result.json").write_text(json.dumps(result))
