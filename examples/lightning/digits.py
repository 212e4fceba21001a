"""Train a convolutional network on 1,797 handwritten digits with Lightning. Only the import of `Trainer` is Muster's.

python digits.py                  in a single process
muster run --nproc 2 digits.py    on two ranks, with bitwise-identical results
"""

import gzip
from pathlib import Path
from typing import Any

import lightning as L
import torch
import torch.nn.functional as F
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from muster.lightning import Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset, random_split
from torchmetrics.classification import MulticlassAccuracy


class Digits(L.LightningDataModule):
    def setup(self, stage: str) -> None:
        with gzip.open(Path(__file__).parent / "../digits/digits.csv.gz", "rt") as table:
            rows = torch.tensor([[float(value) for value in line.split(",")] for line in table])
        digits = TensorDataset(rows[:, :-1].reshape(-1, 1, 8, 8) / 16, rows[:, -1].long())
        self.train, self.validation, self.test = random_split(digits, [0.7, 0.1, 0.2], torch.Generator().manual_seed(0))

    def train_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.train, batch_size=64, shuffle=True)  # 64 samples across all ranks

    def val_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.validation, batch_size=64)

    def test_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.test, batch_size=64)


class Classifier(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv2d(1, 32, 3), nn.GroupNorm(4, 32), nn.ReLU(), nn.Flatten(), nn.Dropout(0.2), nn.Linear(32 * 36, 10)
        )
        self.accuracy = MulticlassAccuracy(10, average="micro")

    def training_step(self, batch: list[Tensor]) -> Tensor:
        loss = F.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("loss", loss, prog_bar=True)
        return loss

    def validation_step(self, batch: list[Tensor]) -> None:
        self._evaluate(batch, "val")

    def test_step(self, batch: list[Tensor]) -> None:
        self._evaluate(batch, "test")

    def configure_optimizers(self) -> dict[str, Any]:
        optimizer = torch.optim.AdamW(self.parameters(), 2e-3)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.3, patience=1)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "val_loss"}}

    def _evaluate(self, batch: list[Tensor], stage: str) -> None:
        logits = self.layers(batch[0])
        self.accuracy.update(logits, batch[1])
        self.log_dict({f"{stage}_loss": F.cross_entropy(logits, batch[1]), f"{stage}_accuracy": self.accuracy})


L.seed_everything(0)
callbacks = [ModelCheckpoint(monitor="val_loss"), EarlyStopping("val_loss", patience=4)]
trainer = Trainer(max_epochs=15, gradient_clip_val=1.0, callbacks=callbacks, log_every_n_steps=10)
trainer.fit(Classifier(), Digits())
trainer.test(ckpt_path="best", datamodule=trainer.datamodule)
