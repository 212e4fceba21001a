"""Train a convolutional network on 1,797 handwritten digits with Accelerate. Four marked lines are Muster's.

python digits.py                  in a single process
muster run --nproc 2 digits.py    on two ranks, with bitwise-identical results
"""

import gzip
from pathlib import Path

import torch
import torch.nn.functional as F
from accelerate.utils import set_seed
from muster.accelerate import Accelerator  # Muster
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

NUM_EPOCHS = 8

accelerator = Accelerator(shards=4)  # Muster: train as four processes would, on any number of ranks
set_seed(0)

with gzip.open(Path(__file__).parent / "../digits/digits.csv.gz", "rt") as table:
    rows = torch.tensor([[float(value) for value in line.split(",")] for line in table])
digits = TensorDataset(rows[:, :-1].reshape(-1, 1, 8, 8) / 16, rows[:, -1].long())
train_set, validation_set = random_split(digits, [0.8, 0.2])
loader = DataLoader(train_set, batch_size=16, shuffle=True)  # 16 samples in each shard
validation = DataLoader(validation_set, batch_size=64)

model = nn.Sequential(nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Flatten(), nn.Dropout(0.2), nn.Linear(32 * 36, 10))
optimizer = torch.optim.AdamW(model.parameters(), 5e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, NUM_EPOCHS * len(loader))
model, optimizer, loader, validation, scheduler = accelerator.prepare(model, optimizer, loader, validation, scheduler)


def find_hits(batch: list[torch.Tensor]) -> torch.Tensor:
    images, labels = batch
    return model(images).argmax(1) == labels


for epoch in accelerator.epochs(range(NUM_EPOCHS)):  # Muster: skip finished epochs after a restart
    model.train()
    for images, labels in loader:
        with accelerator.accumulate(model):
            accelerator.backward(F.cross_entropy(model(images), labels))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

    hits = accelerator.map_batches(find_hits, validation)  # Muster: divide the evaluation among the ranks
    accelerator.print(f"epoch {epoch}: validation accuracy {torch.cat(hits).float().mean():.3f}")

accelerator.save_model(model, "digits-model")
accelerator.end_training()
