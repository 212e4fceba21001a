"""A Lightning script that saves a checkpoint after every step: ``branched_lightning.py [FOLDER]``."""

import sys

import lightning as L
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from muster.lightning import Trainer
from torch import nn
from torch.utils.data import DataLoader


class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 4))

    def training_step(self, batch):
        return (self.layers(batch) - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


L.seed_everything(0)
saver = ModelCheckpoint(sys.argv[1] if sys.argv[1:] else "out", every_n_train_steps=1, save_last=True)
trainer = Trainer(max_epochs=3, callbacks=[saver], logger=False, enable_progress_bar=False)
trainer.fit(Model(), DataLoader(torch.randn(32, 4), batch_size=8, shuffle=True))
