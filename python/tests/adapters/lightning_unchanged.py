"""A Lightning script for two DDP processes that does not import Muster: ``lightning_unchanged.py OPTIONS`` (JSON)."""

import json
import os
import sys
from importlib import import_module

import torch
from kills import kill_point
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
from torchmetrics import SumMetric

PACKAGE = os.environ.get("PACKAGE", "lightning.pytorch")
L = import_module(PACKAGE)


class CenteringLoader(DataLoader):
    def __iter__(self):
        return (batch - batch.mean() for batch in super().__iter__())


class Model(L.LightningModule):
    def __init__(self, dropout: float = 0.0, sampler: str = "default", centers: bool = False):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(dropout), nn.Linear(8, 1))
        self.sampler = sampler
        self.loader_type = CenteringLoader if centers else DataLoader
        self.total = SumMetric()
        self.sums = []
        self.history = []

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.05 * self.trainer.num_devices * self.trainer.num_nodes)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def loader(self, count, shuffle=False):
        rows = torch.randn(count, 4, generator=torch.Generator().manual_seed(count))
        distributed = DistributedSampler(rows, self.trainer.world_size, self.global_rank, shuffle, seed=5)
        sampler = {"default": None, "distributed": distributed, "reversed": range(count)[::-1]}[self.sampler]
        return self.loader_type(rows, 6 // self.trainer.world_size, sampler=sampler)

    def train_dataloader(self):
        # The sampler pads this, and the last step of an epoch has a single short batch.
        return self.loader(27, shuffle=True)

    def val_dataloader(self):
        return self.loader(15)

    def test_dataloader(self):
        return self.loader(8)

    def loss(self, name, batch):
        # The maximum shows whether each batch has the same samples as under DDP.
        loss = (self.layers(batch) - batch.max()).square().mean()
        self.log(name, loss, on_epoch=True, sync_dist=True)
        return loss

    def training_step(self, batch):
        kill_point("forward", self.global_step, self.trainer.is_global_zero)
        self.sums.append(batch.sum())
        return {"loss": self.loss("loss", batch), "largest": batch.max()}

    def validation_step(self, batch):
        self.loss("val_loss", batch)

    def test_step(self, batch):
        self.total.update(batch)
        self.log("total", self.total)

    def on_train_batch_end(self, outputs, batch, batch_idx):
        logged = {name: float(value) for name, value in self.trainer.callback_metrics.items()}
        self.history.append([self.global_step, batch_idx, float(batch.sum()), float(outputs["largest"]), logged])

    def on_train_epoch_end(self):
        self.history.append(float(self.all_gather(torch.stack(self.sums)).mean(dim=(0, 1))))
        self.sums.clear()


class Subclass(L.Trainer):
    def __init__(self, options):
        L.Trainer.__init__(self, **options)


def main(entry="subclass", dropout=0.0, sampler="default", centers=False, **changes):
    L.utilities.rank_zero_only(print)("before the trainer", flush=True)
    options = {"accelerator": "cpu", "strategy": "ddp", "devices": 2, "max_epochs": 2, "accumulate_grad_batches": 2}
    options |= {"val_check_interval": 2, "enable_progress_bar": False, **changes}
    if entry == "cli":
        trainer = import_module(f"{PACKAGE}.cli").LightningCLI(Model, args={"trainer": options}, run=False).trainer
    elif entry == "hydra":
        trainer = import_module("hydra.utils").instantiate({"_target_": f"{PACKAGE}.Trainer", **options})
    elif entry == "fabric":
        trainer = import_module("lightning").Fabric()
    else:
        trainer = Subclass(options)
    L.seed_everything(3)
    model = Model(dropout, sampler, centers)
    trainer.fit(model)
    tested = trainer.test(model, verbose=False)
    if trainer.is_global_zero:
        torch.save([model.state_dict(), model.history, tested], "result")


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
