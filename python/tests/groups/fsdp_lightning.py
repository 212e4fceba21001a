"""Trains with ``ModelParallelStrategy``: ``fsdp_lightning.py stock|muster OPTIONS``. The options are JSON."""

import json
import sys
import unittest

import lightning
import torch
import torch.distributed as dist
from faults import Faults
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import SumMetric

if sys.argv[1] == "stock":
    from lightning import Trainer
else:
    from muster.lightning import Trainer

FAULTS = Faults(".")


class Model(lightning.LightningModule):
    def __init__(self, dropout, sgd, sums_in_step):
        super().__init__()
        self.layers = nn.Sequential(nn.Dropout(dropout), nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 4))
        self.total = SumMetric()
        self.sgd = sgd
        self.sums_in_step = sums_in_step
        self.is_sharded = False
        self.history = []

    def configure_model(self):
        if self.is_sharded:
            return
        if (mesh := self.device_mesh["tensor_parallel"]).size() > 1:
            parallelize_module(self.layers, mesh, {"1": ColwiseParallel(), "3": RowwiseParallel()})
        if (mesh := self.device_mesh["data_parallel"]).size() > 1:
            fully_shard(self.layers[1], mesh=mesh)
            fully_shard(self.layers, mesh=mesh)
        self.is_sharded = True

    def configure_optimizers(self):
        # A larger epsilon makes the update depend on the gradient's scale, and not amplify rounding.
        parameters = self.parameters()
        optimizer = torch.optim.SGD(parameters, 0.1) if self.sgd else torch.optim.AdamW(parameters, 0.05, eps=0.01)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    def loss(self, name, batch):
        loss = nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log(name, loss, on_epoch=True, sync_dist=True)
        return loss

    def training_step(self, batch):
        FAULTS.reach("forward", self.global_step)
        # Unlike a hook, a step has only its own member's values, and may sum them.
        if self.sums_in_step:
            dist.all_reduce(torch.ones(1))
        return self.loss("loss", batch)

    def validation_step(self, batch, batch_idx):
        self.loss("val_loss", batch)
        # Lightning would count this once per tensor-parallel member.
        if self.device_mesh["tensor_parallel"].size() == 1:
            self.total.update(batch[1].sum() + batch_idx)
            self.log("total", self.total)

    def on_before_optimizer_step(self, optimizer):
        FAULTS.reach("clip", self.global_step)

    def on_save_checkpoint(self, checkpoint):
        FAULTS.reach("save", self.global_step)

    def on_train_epoch_end(self):
        self.history.append({name: float(value) for name, value in self.trainer.callback_metrics.items()})
        if sys.argv[1] == "muster":
            self.check_collectives()

    def check_collectives(self):
        one = torch.ones(1)
        size = dist.get_world_size()
        for collective, *arguments in [
            (dist.all_reduce, one),
            (dist.reduce, one, 0),
            (dist.all_gather_into_tensor, torch.empty(size), one),
            (dist.all_gather_object, [None] * size, self.history),
        ]:
            with unittest.TestCase().assertRaisesRegex(RuntimeError, f"on_train_epoch_end .* count {size} times"):
                collective(*arguments)
        dist.all_reduce(one, dist.ReduceOp.MAX)
        mesh = self.device_mesh["data_parallel"]
        assert DTensor.from_local(one, mesh, [Partial()]).full_tensor() == mesh.size()


def loader(count, shuffle):
    inputs = torch.randn(count, 6, generator=torch.Generator().manual_seed(count))
    return DataLoader(TensorDataset(inputs, inputs[:, :4].argmax(1)), batch_size=2, shuffle=shuffle)


def main(layout=(2, 1), dropout=0.0, sgd=False, distributed=True, resume=None, sums_in_step=True, **changes):
    lightning.seed_everything(0)
    settings = {
        "strategy": ModelParallelStrategy(*layout, save_distributed_checkpoint=distributed),
        "devices": layout[0] * layout[1],
        "max_epochs": 3,
        "accumulate_grad_batches": 2,
        "gradient_clip_val": 0.6,
        "log_every_n_steps": 1,
        "logger": CSVLogger("logs"),
        "callbacks": ModelCheckpoint("out", "{step}", monitor="val_loss", save_top_k=2, save_last=True),
    }
    trainer = Trainer(accelerator="cpu", **settings | changes)
    model = Model(dropout, sgd, sums_in_step)
    trainer.fit(model, loader(17, shuffle=True), loader(5, shuffle=False), ckpt_path=resume)
    weights = {name: value.full_tensor() for name, value in model.state_dict().items()}
    best = trainer.validate(model, loader(5, shuffle=False), ckpt_path="best", verbose=False)
    if trainer.is_global_zero:
        torch.save({"logs": model.history + best, "weights": weights}, "result")


main(**json.loads(sys.argv[2]))
