"""An unchanged Lightning script with the habits of published libraries: `ordinary_lightning.py VARIATION...`."""

import collections
import shutil
import sys

import lightning
import numpy
import torch
import torch.distributed as dist
from kills import kill_point
from torch.utils.data import DataLoader, Sampler

VARIATIONS = sys.argv[1:]
lightning.seed_everything(0)
rows = torch.randn(32, 4)


class Shuffler(Sampler):
    def __init__(self):
        self.order = list(range(len(rows)))
        self.random = numpy.random.default_rng(5)

    def __len__(self):
        return len(self.order)

    def __iter__(self):
        self.random.shuffle(self.order)
        return iter(self.order)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 4)

    def forward(self, x):
        if not hasattr(self, "result_type"):
            self.result_type = collections.namedtuple("Result", ["forecast"])
        return self.result_type(self.net(x))

    def training_step(self, batch, index):
        kill_point("forward", self.global_step, self.trainer.is_global_zero)
        assert self.global_rank == self.trainer.global_rank == dist.get_rank()
        if "gathers" in VARIATIONS and dist.is_initialized():
            dist.all_gather([torch.empty_like(batch) for _ in range(dist.get_world_size())], batch)
        return (self(batch).forecast - batch).pow(2).mean() * (1 + self.global_rank)

    def validation_step(self, batch, index):
        # The first epoch is the best.
        self.log("error", self(batch).forecast.mean() * 0 + self.current_epoch, sync_dist=True)

    def predict_step(self, batch, index):
        return self.net(batch)

    def predict_dataloader(self):
        return DataLoader(rows[self.global_rank :: self.trainer.world_size], batch_size=4)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Writer(lightning.pytorch.callbacks.BasePredictionWriter):
    def write_on_epoch_end(self, trainer, module, predictions, indices):
        torch.save(torch.cat(predictions), f"part-{trainer.global_rank}")


shutil.rmtree("run", ignore_errors=True)
best = lightning.pytorch.callbacks.ModelCheckpoint("run", monitor="error")
quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
writer = Writer("epoch")
trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=3, callbacks=[best, writer], **quiet)
model = Model()
trainer.fit(model, DataLoader(rows, batch_size=4, sampler=Shuffler()), DataLoader(rows, batch_size=4))
trainer.predict(model, DataLoader(rows, batch_size=4))
if trainer.is_global_zero:
    torch.save([model.state_dict(), Model.load_from_checkpoint(best.best_model_path).state_dict()], "result")
    # A trainer that does not train has no global batch.
    lightning.Trainer(accelerator="cpu", devices=1, **quiet).predict(model, DataLoader(rows))
if "twice" in VARIATIONS:
    # The warning about this loader needs no run of its own.
    trainer.callbacks.remove(writer)
    trainer.predict(model)
    trainer.fit(model, DataLoader(rows, batch_size=4))
