"""A classifier in the style of a Lightning and Hydra project template. `PACKAGE` selects Lightning's import name."""

import importlib
import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import hydra
import torch
from hydra.utils import get_original_cwd, instantiate
from kills import kill_point
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split
from torchmetrics import Accuracy, MaxMetric, MeanMetric

if "WITHOUT_LIGHTNING" in os.environ:
    sys.modules.update({name: None for name in ("lightning", *sys.modules) if name.split(".")[0] == "lightning"})
pl = importlib.import_module(os.environ["PACKAGE"])


class Data(pl.LightningDataModule):
    def __init__(self, batch_size):
        super().__init__()
        self.save_hyperparameters(logger=False)

    def setup(self, stage):
        generator = torch.Generator().manual_seed(0)
        inputs = torch.randn(96, 3, generator=generator)
        self.parts = random_split(TensorDataset(inputs, inputs.argmax(1)), [64, 16, 16], generator)

    def train_dataloader(self):
        return DataLoader(self.parts[0], self.hparams.batch_size)

    def val_dataloader(self):
        return DataLoader(self.parts[1], self.hparams.batch_size)

    def test_dataloader(self):
        return DataLoader(self.parts[2], self.hparams.batch_size)


class Classifier(pl.LightningModule):
    def __init__(self, optimizer, scheduler):
        super().__init__()
        self.create_optimizer = optimizer
        self.create_scheduler = scheduler
        self.net = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 3))
        self.criterion = nn.CrossEntropyLoss(label_smoothing=0.4)
        for stage in ("train", "val", "test"):
            self.add_module(f"{stage}_loss", MeanMetric())
            self.add_module(f"{stage}_acc", Accuracy("multiclass", num_classes=3))
        self.val_acc_best = MaxMetric()
        self.duration_weight = 1.0

    def on_train_start(self):
        self.val_acc_best.reset()

    def model_step(self, batch, stage):
        logits = self.net(batch[0])
        loss = self.criterion(logits, batch[1])
        for name, arguments in {"loss": [loss], "acc": [logits, batch[1]]}.items():
            metric = getattr(self, f"{stage}_{name}")
            metric(*arguments)
            self.log(f"{stage}/{name}", metric, on_step=False, on_epoch=True, prog_bar=True)
        return loss

    def training_step(self, batch):
        kill_point("forward", self.global_step, self.trainer.is_global_zero)
        return self.duration_weight * self.model_step(batch, "train")

    def validation_step(self, batch):
        self.model_step(batch, "val")

    def test_step(self, batch):
        self.model_step(batch, "test")

    def on_validation_epoch_end(self):
        self.val_acc_best(self.val_acc.compute())
        self.log("val/acc_best", self.val_acc_best.compute(), sync_dist=True)

    def on_train_epoch_start(self):
        self.t0 = time.time()

    def on_train_epoch_end(self):
        # One hook changes training state, a timing, and a note of the first rank.
        self.duration_weight *= 0.5
        self.criterion.label_smoothing *= 0.5
        self.speed = 64 / (time.time() - self.t0)
        self.log("speed", self.speed)
        if self.trainer.is_global_zero:
            self.exported = os.path.join(self.trainer.default_root_dir, "exported.ckpt")
            self.trainer.save_checkpoint(self.exported)

    def configure_optimizers(self):
        optimizer = self.create_optimizer(self.parameters())
        scheduler = {"scheduler": self.create_scheduler(optimizer), "monitor": "val/loss"}
        return {"optimizer": optimizer, "lr_scheduler": scheduler}


class SlowLogger(pl.loggers.CSVLogger):
    """Delays the first process that constructs its trainer, so that another one can overtake it."""

    @property
    def save_dir(self):
        with suppress(FileExistsError):
            Path(get_original_cwd(), "delayed").touch(exist_ok=False)
            time.sleep(3)
        return super().save_dir


@hydra.main(version_base="1.3", config_path=".", config_name="hydra_script")
def main(config):
    pl.seed_everything(1, workers=True)
    model = Classifier(instantiate(config.optimizer), instantiate(config.scheduler))
    data = Data(batch_size=16)
    callbacks = [instantiate(callback) for callback in config.callbacks]
    trainer = instantiate(config.trainer, callbacks=callbacks, logger=[instantiate(config.logger)])
    trainer.fit(model=model, datamodule=data)
    result = {name: float(value) for name, value in trainer.callback_metrics.items() if name != "speed"}
    result["weights"] = nn.utils.parameters_to_vector(model.parameters()).tolist()
    result["test"] = trainer.test(model, datamodule=data, ckpt_path=trainer.checkpoint_callback.best_model_path)
    if "READ_OWN_FOLDER" in os.environ:
        print("last step:", torch.load(f"{config.output_dir}/checkpoints/last.ckpt", weights_only=False)["global_step"])
    if trainer.is_global_zero:
        Path(get_original_cwd(), "result.json").write_text(json.dumps(result))


main()
