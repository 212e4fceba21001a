"""Unchanged scripts with planted differences from their stock runs: ``stock_differences.py FRAMEWORK FEATURE...``.

The script sets no seed.
"""

import os
import random
import sys
import time

import torch
import torch.distributed as dist
import torch.distributed.nn
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

# Hide the view of N processes, with which --adapt would refuse or fix the planted differences.
if callers := sys.modules.get("_muster_startup.process_view.callers"):
    callers.is_program = lambda frame: False

FRAMEWORK, *FEATURES = sys.argv[1:]
NUM_PROCESSES = int(os.environ.get("WORLD_SIZE", "1"))


class Rows(Dataset):
    def __init__(self, position=0, count=1):
        self.rows = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))[position::count]
        self.generator = random.Random(0)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        row = self.rows[index]
        if "augmentation" in FEATURES:
            row = row + 0.1 * torch.randn(4)
        if "own-augmentation" in FEATURES:
            row = row + 0.1 * self.generator.random()
        return {"x": row}


class Stream(IterableDataset):
    """Yields its rows in an order that depends on the number of processes."""

    def __iter__(self):
        rows = Rows().rows
        return ({"x": row} for row in (rows if NUM_PROCESSES == 1 else rows.flip(0)))


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        # The first bias has a gradient of zero, apart from rounding errors.
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.ReLU(), nn.Linear(8, 4))
        self.register_buffer("scale", torch.ones(()))

    def forward(self, x):
        output = self.layers(self.scale * x + 0.1 * torch.randn_like(x)).float()
        if "gathered-negatives" not in FEATURES:
            return {"loss": (output - x).square().mean()}
        keys, first = self.layers(x.flip(1)), 0
        if dist.is_initialized() and dist.get_world_size() > 1:
            keys, first = torch.cat(dist.nn.all_gather(keys)), dist.get_rank() * len(x)
        return {"loss": nn.functional.cross_entropy(output @ keys.T, first + torch.arange(len(x)))}


def learning_rate():
    return 0.01 * (NUM_PROCESSES if "scaled-rate" in FEATURES else 1)


def train_with_transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class RandomScale(TrainerCallback):
        def on_step_end(self, *_, model, **__):
            model.scale.uniform_(0.5, 2)

    args = TrainingArguments(
        "out",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        max_steps=4,
        warmup_steps=1,
        learning_rate=learning_rate(),
        per_device_train_batch_size=4,
        gradient_accumulation_steps=4 // NUM_PROCESSES if "derived-accumulation" in FEATURES else 2,
        bf16="bf16" in FEATURES,
    )
    dataset = Stream() if "stream" in FEATURES else Rows()
    if "divided-data" in FEATURES:
        dataset = Rows(args.process_index, args.world_size)
    callbacks = [RandomScale()] if "random-callback" in FEATURES else []
    Trainer(Network(), args, train_dataset=dataset, callbacks=callbacks).train()


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = Network()

        def training_step(self, batch):
            return self.network(**batch)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), learning_rate())

    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    devices = 1 if "one-device" in FEATURES else 2
    trainer = lightning.Trainer(accelerator="cpu", devices=devices, max_steps=4, **quiet)
    trainer.fit(Module(), DataLoader(Rows(), batch_size=4, shuffle=True))


if "stock-fails" in FEATURES and NUM_PROCESSES > 1:
    raise RuntimeError("this machine has too few GPUs")
if "stock-stalls" in FEATURES and NUM_PROCESSES > 1:
    time.sleep(1000)
{"transformers": train_with_transformers, "lightning": train_with_lightning}[FRAMEWORK]()
if "MARKER" in os.environ and NUM_PROCESSES > 1:
    open(os.environ["MARKER"], "w").close()
