"""Train a 3D U-Net to segment grey and white matter in an MRI of the brain.

python segmentation.py                 in a single process
muster run --nproc 2 segmentation.py   on two ranks, with bitwise-identical results

The task is shrunk to one volume, the MNI152 template at 1 mm, and to patches of 16x16x16 voxels. A coronal slab is held
out. It crosses both hemispheres, because the template is symmetric: one hemisphere would reveal the other. The template
is an average with little noise, so the program also reports what two intensity thresholds achieve.

Data: ICBM 152 nonlinear symmetric 2009a (Fonov et al., NeuroImage 54, 2011), from the nilearn package. Copyright (C)
1993-2009 Louis Collins, McConnell Brain Imaging Centre, Montreal Neurological Institute, McGill University. It may be
used, copied, modified and distributed for any purpose, with this notice.
"""

import argparse
import random

import muster
import torch
import torch.nn.functional as F
from nilearn import datasets
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

PATCH = 16
SLAB = slice(96, 128)  # the coronal slices for validation

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--steps", type=int, default=200)
options = parser.parse_args()

# The axes run from left to right, back to front, and bottom to top. Only empty voxels are cropped.
scan, grey, white = (
    torch.from_numpy(load().get_fdata(dtype="float32"))[18:178, :, :160].contiguous()
    for load in (datasets.load_mni152_template, datasets.load_mni152_gm_template, datasets.load_mni152_wm_template)
)
tissue = torch.stack([1 - grey - white, grey, white], -1).argmax(-1)  # 0 is background or cerebrospinal fluid
is_training = torch.ones_like(tissue, dtype=torch.bool)
is_training[:, SLAB] = False
training_brain = scan[is_training & (tissue > 0)]
scan = (scan - training_brain.mean()) / training_brain.std()


class Patches(Dataset[tuple[Tensor, Tensor]]):
    """Cubes that are centred in the brain and have no voxel in the validation slab."""

    def __init__(self) -> None:
        half = PATCH // 2
        corners = tissue[half:-half, half:-half, half:-half].nonzero()
        self.corners = corners[(corners[:, 1] + PATCH <= SLAB.start) | (corners[:, 1] >= SLAB.stop)]

    def __len__(self) -> int:
        return len(self.corners)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        cube = tuple(slice(start, start + PATCH) for start in self.corners[index].tolist())
        flips = [axis for axis in range(3) if random.random() < 0.5]  # seeded per sample and epoch
        return scan[cube].flip(flips), tissue[cube].flip(flips)


def block(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Conv3d(inputs, outputs, 3, padding=1), nn.LeakyReLU())


class UNet(nn.Module):
    """A U-Net with two resolutions."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = block(1, 8)
        self.bottom = nn.Sequential(nn.MaxPool3d(2), block(8, 16), block(16, 16), nn.ConvTranspose3d(16, 8, 2, 2))
        self.decoder = nn.Sequential(block(16, 16), nn.Conv3d(16, 3, 1))

    def forward(self, volumes: Tensor) -> Tensor:
        fine = self.encoder(volumes[:, None])
        return self.decoder(torch.cat([fine, self.bottom(fine)], 1))


def confusion(predicted: Tensor, labels: Tensor) -> Tensor:
    return torch.bincount((3 * labels + predicted).flatten(), minlength=9).view(3, 3)


def dice(counts: Tensor) -> dict[str, float]:
    """Return the Dice scores of a confusion matrix. The mean leaves out the background, which is easy."""
    scores = 2 * counts.diag() / (counts.sum(0) + counts.sum(1))
    return {"dice": scores[1:].mean().item(), "dice_grey": scores[1].item(), "dice_white": scores[2].item()}


def threshold_dice() -> float:
    """Return the validation Dice of a classifier that sees one voxel. Its thresholds are fitted outside the slab."""
    values, order = scan[is_training][::7].sort()
    labels = tissue[is_training][::7][order]
    thresholds = torch.stack([values[torch.where(labels <= label, 1, -1).cumsum(0).argmax()] for label in (0, 1)])
    return dice(confusion(torch.bucketize(scan[:, SLAB].contiguous(), thresholds), tissue[:, SLAB]))["dice"]


torch.manual_seed(0)
model = UNet()
optimizer = torch.optim.AdamW(model.parameters(), 5e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)

run = muster.Run(model, optimizer, schedule, shards=4)
# Dice is not a mean over samples, so it is computed from the counts of all four blocks of the slab.
run.evaluate(
    TensorDataset(torch.stack(scan[:, SLAB].chunk(4)), torch.stack(tissue[:, SLAB].chunk(4))),
    lambda batch: {"counts": confusion(model(batch[0]).argmax(1), batch[1])[None]},
    every=100,
    batch_size=1,
    compute_metrics=lambda outputs: dice(outputs["counts"].sum(0)),
)
for step in run.steps(Patches(), batch_size=16, count=options.steps):
    for volumes, labels in step:
        loss = F.cross_entropy(model(volumes), labels)
        loss.backward()
        run.log(loss=loss)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    schedule.step()

if run.is_first:
    results = {**run.evaluation, "threshold_dice": threshold_dice()}
    print("result:", *(f"{name}={value:.4f}" for name, value in results.items()))
