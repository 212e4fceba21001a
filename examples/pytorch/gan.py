"""Train a GAN with two models and two optimizers: a generator draws digits, and a discriminator spots the fakes.

muster run --nproc 2 gan.py

Both networks are small MLPs, and the images have 8x8 pixels.
"""

import argparse
import gzip
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader

LATENT_SIZE = 16

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--batches", type=int, default=1500, help="each takes two steps")
options = parser.parse_args()

torch.manual_seed(0)
with gzip.open(Path(__file__).parent / "../digits/digits.csv.gz", "rt") as table:
    rows = torch.tensor([[float(value) for value in line.split(",")] for line in table])
images, labels = rows[:, :-1] / 8 - 1, rows[:, -1].long()


def mlp(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(
        nn.Linear(inputs, 128), nn.LeakyReLU(0.2), nn.Linear(128, 128), nn.LeakyReLU(0.2), nn.Linear(128, outputs)
    )


generator, discriminator = nn.Sequential(mlp(LATENT_SIZE, 64), nn.Tanh()), mlp(64, 1)
optimizers = {
    "generator": torch.optim.Adam(generator.parameters(), 1e-3, betas=(0.5, 0.999)),
    "discriminator": torch.optim.Adam(discriminator.parameters(), 1e-3, betas=(0.5, 0.999)),
}


def discriminator_loss(batch: Tensor, is_real: float) -> Tensor:
    """Return the discriminator's loss on a batch of images that are all real or all generated."""
    # Noise hides the fact that real pixels take only 17 values.
    logits = discriminator(batch + 0.2 * torch.randn_like(batch))
    return F.binary_cross_entropy_with_logits(logits, torch.full_like(logits, is_real))


def classify(samples: Tensor) -> Tensor:
    """Return the class of each sample if its five nearest real digits agree, and otherwise -1."""
    votes = labels[torch.cdist(samples, images).topk(5, largest=False).indices]
    return votes[:, 0].masked_fill((votes != votes[:, :1]).any(1), -1)


run = muster.Run(generator, discriminator, *optimizers.values(), shards=4)
loader: DataLoader[torch.Tensor] = DataLoader(images, 128, shuffle=True, drop_last=True)  # type: ignore[arg-type]
# Each batch has two rounds, so that the generator learns from the updated discriminator.
for step in run.steps(loader, count=options.batches, rounds=("discriminator", "generator")):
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
    samples = generator(torch.randn(2000, LATENT_SIZE)).detach()
    for row in samples[:5].reshape(5, 8, 8).transpose(0, 1).flatten(1).tolist():
        print("".join(" .:*#"[min(4, int((value + 1) * 2.5))] * 2 for value in row))
    shares = F.one_hot(classify(samples) + 1, 11)[:, 1:].float().mean(0)
    print(f"result: classes={(shares >= 0.02).sum()} rarest={shares.min():.4f} recognized={shares.sum():.4f}")
