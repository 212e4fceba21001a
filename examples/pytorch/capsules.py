"""Train a capsule network with dynamic routing to classify handwritten digits (Sabour, Frosst and Hinton, 2017).

muster run --nproc 2 capsules.py

The images have 8x8 pixels instead of MNIST's 28x28, so there are 72 primary capsules instead of 1,152.
"""

import argparse
import gzip
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

NUM_PRIMARY, PRIMARY_SIZE = 72, 8  # eight capsules at each of 3x3 positions
NUM_CLASSES, CLASS_SIZE = 10, 16
ROUTING_ITERATIONS = 3

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=600)
options = parser.parse_args()

torch.manual_seed(0)
with gzip.open(Path(__file__).parent / "../digits/digits.csv.gz", "rt") as table:
    rows = torch.tensor([[float(value) for value in line.split(",")] for line in table])
is_test = torch.arange(len(rows)) % 5 == 0
train, test = (
    TensorDataset(part[:, :-1].reshape(-1, 1, 8, 8) / 16, part[:, -1].long())
    for part in (rows[~is_test], rows[is_test])
)


def squash(vectors: Tensor) -> Tensor:
    """Scale vectors to a length below 1, which stands for the probability that their entity is present."""
    lengths = vectors.norm(dim=-1, keepdim=True)
    return vectors * lengths / (1 + lengths**2)


def route(votes: Tensor) -> Tensor:
    """Combine votes of shape (batch, class, primary capsule, size), favoring those that agree with the outcome."""
    logits = votes.new_zeros(votes.shape[:3])
    with torch.no_grad():
        for _ in range(ROUTING_ITERATIONS - 1):
            outputs = squash(logits.softmax(1).unsqueeze(2) @ votes)
            logits += (outputs @ votes.mT).squeeze(2)
    return squash(logits.softmax(1).unsqueeze(2) @ votes).squeeze(2)


class CapsuleNetwork(nn.Module):
    """Maps an image to one vector per class. The decoder reconstructs the image from the vector of its class."""

    def __init__(self) -> None:
        super().__init__()
        self.primary = nn.Sequential(nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3, stride=2, padding=1))
        self.transforms = nn.Parameter(0.1 * torch.randn(NUM_PRIMARY, PRIMARY_SIZE, NUM_CLASSES * CLASS_SIZE))
        self.decoder = nn.Sequential(nn.Linear(NUM_CLASSES * CLASS_SIZE, 128), nn.ReLU(), nn.Linear(128, 64))

    def forward(self, images: Tensor) -> Tensor:
        primary = squash(self.primary(images).permute(0, 2, 3, 1).reshape(-1, NUM_PRIMARY, PRIMARY_SIZE))
        votes = (primary.transpose(0, 1) @ self.transforms).unflatten(2, (NUM_CLASSES, CLASS_SIZE))
        return route(votes.permute(1, 2, 0, 3).contiguous())


def capsule_loss(images: Tensor, labels: Tensor) -> Tensor:
    """Return the paper's margin loss plus a small reconstruction loss."""
    capsules, is_class = model(images), F.one_hot(labels, NUM_CLASSES).float()
    lengths = capsules.norm(dim=2)
    margins = is_class * F.relu(0.9 - lengths) ** 2 + 0.5 * (1 - is_class) * F.relu(lengths - 0.1) ** 2
    reconstructed = model.decoder((capsules * is_class.unsqueeze(2)).flatten(1)).sigmoid()
    return margins.sum(1).mean() + 0.4 * F.mse_loss(reconstructed, images.flatten(1))


def measure(batch: list[Tensor]) -> dict[str, Tensor]:
    images, labels = batch
    return {"accuracy": (model(images).norm(dim=2).argmax(1) == labels).float().mean()}


model = CapsuleNetwork()
optimizer = torch.optim.Adam(model.parameters(), 5e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)

run = muster.Run(model, optimizer, schedule, shards=4)
run.evaluate(test, measure, every=200, batch_size=90)
for step in run.steps(train, batch_size=64, count=options.steps):
    for images, labels in step:
        loss = capsule_loss(images, labels)
        loss.backward()
        run.log(loss=loss)
    optimizer.step()
    schedule.step()

if run.is_first:
    print(f"result: accuracy={run.evaluation['accuracy']:.6f}")
