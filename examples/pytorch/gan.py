"""Train a GAN with two models and two optimizers: a generator draws digits, and a discriminator spots the fakes.

muster run --nproc 2 --shards 4 -- python gan.py
"""

import gzip
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

LATENT_SIZE = 16

torch.manual_seed(0)
with gzip.open(Path(__file__).parent / "../digits/digits.csv.gz", "rt") as table:
    images = torch.tensor([[float(value) for value in line.split(",")[:-1]] for line in table]) / 8 - 1

generator = nn.Sequential(nn.Linear(LATENT_SIZE, 128), nn.ReLU(), nn.Linear(128, 64), nn.Tanh())
discriminator = nn.Sequential(nn.Linear(64, 128), nn.LeakyReLU(0.2), nn.Linear(128, 1))
optimizers = {
    "generator": torch.optim.Adam(generator.parameters(), 1e-3, betas=(0.5, 0.999)),
    "discriminator": torch.optim.Adam(discriminator.parameters(), 1e-3, betas=(0.5, 0.999)),
}


def discriminator_loss(batch: torch.Tensor, is_real: float) -> torch.Tensor:
    """Return the discriminator's loss on a batch of images that are all real or all generated."""
    logits = discriminator(batch)
    return F.binary_cross_entropy_with_logits(logits, torch.full_like(logits, is_real))


run = muster.Run(generator, discriminator, *optimizers.values())
# Each batch has two rounds, so that the generator learns from the updated discriminator.
for step in run.steps(DataLoader(images, 64, shuffle=True), epochs=20, rounds=("discriminator", "generator")):
    for real in step:
        fake = generator(torch.randn(len(real), LATENT_SIZE))
        if step.round == "discriminator":
            loss = discriminator_loss(real, 1.0) + discriminator_loss(fake.detach(), 0.0)
        else:
            loss = discriminator_loss(fake, 1.0)
        loss.backward()
        run.log(**{step.round: loss})
    optimizers[step.round].step()

if run.is_first:
    for row in generator(torch.randn(1, LATENT_SIZE)).reshape(8, 8):
        print("".join(" .:*#"[min(4, int((float(value) + 1) * 2.5))] * 2 for value in row))
