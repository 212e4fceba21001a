"""Train a single-stage detector to find handwritten digits that are pasted on photos.

python detection.py                 in a single process
muster run --nproc 2 detection.py   on two ranks, with bitwise-identical results

The task is shrunk to scenes of 48x48 pixels, with one to four light digits on a dimmed photo. The validation scenes use
other digits and other photos. pycocotools computes the mean average precision at an overlap of 0.5 (mAP@0.5).

Digits: E. Alpaydin and C. Kaynak, UCI Machine Learning Repository (CC BY 4.0). Photos, from scikit-image: NASA and
SpaceX (public domain); Stefan van der Walt, Rachel Michetti, Lav Varshney and CC0Textures (CC0).
"""

import argparse
import contextlib
import io
import random
from pathlib import Path

import muster
import numpy as np
import torch
import torch.nn.functional as F
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval
from pycocotools.mask import iou
from skimage import data
from torch import Tensor, nn
from torch.utils.data import Dataset

SIZE, STRIDE, MAX_DIGITS, BACKGROUND = 48, 8, 4, 10
CELLS = (torch.cartesian_prod(*[torch.arange(SIZE // STRIDE)] * 2).flip(1) + 0.5) * STRIDE  # their centres, as x and y

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--steps", type=int, default=1000)
options = parser.parse_args()


class Scenes(Dataset[dict[str, Tensor]]):
    """Random scenes. Each has its objects as rows of x, y, width, height and class, and a target for every cell."""

    def __init__(self, digits: np.ndarray, photos: list[np.ndarray]) -> None:
        images = torch.from_numpy(digits[:, :-1]).view(-1, 8, 8) / 16
        self.digits = [(image[:, image.any(0)], int(row[-1])) for image, row in zip(images, digits, strict=True)]
        self.photos = [torch.tensor(np.atleast_3d(photo[::2, ::2])).permute(2, 0, 1) / 255 for photo in photos]

    def __len__(self) -> int:
        return 10_000

    def __getitem__(self, _: int) -> dict[str, Tensor]:
        photo = random.choice(self.photos)  # seeded per sample and epoch
        top, left = (random.randint(0, side - SIZE) for side in photo.shape[1:])
        image = 0.6 * photo[:, top : top + SIZE, left : left + SIZE].expand(3, -1, -1)
        objects, is_taken = torch.full((MAX_DIGITS, 5), float(BACKGROUND)), np.zeros((SIZE, SIZE), bool)
        classes, boxes = torch.full((len(CELLS),), BACKGROUND), torch.zeros(len(CELLS), 4)
        for index, (digit, label) in enumerate(random.sample(self.digits, MAX_DIGITS)):
            ink = F.interpolate(digit[None, None], scale_factor=random.uniform(1.5, 2.5), mode="bilinear")[0]
            height, width = ink.shape[1:]
            x, y = random.randint(0, SIZE - width), random.randint(0, SIZE - height)
            area = np.s_[..., y : y + height, x : x + width]
            if is_taken[area].any():
                continue
            is_taken[area] = True
            image[area].lerp_(1 - 0.2 * torch.rand(3, 1, 1), ink)
            objects[index] = torch.tensor([x, y, width, height, label])
            # The cells near the centre predict the class, their offset to the centre, and the log of the size.
            offsets = (torch.tensor([x + width / 2, y + height / 2]) - CELLS) / STRIDE
            is_near = offsets.abs().amax(1) < 0.625
            classes[is_near], boxes[is_near, :2] = label, offsets[is_near]
            boxes[is_near, 2:] = (objects[index, 2:4] / STRIDE).log()
        return {"image": image - 0.5, "objects": objects, "classes": classes, "boxes": boxes}


def block(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 2 + stride, stride, 1), nn.GroupNorm(4, outputs), nn.ReLU())


def detect(outputs: Tensor) -> list[dict[str, object]]:
    """Return the detections in one scene, after non-maximum suppression."""
    scores, labels = outputs[4:].softmax(0)[:BACKGROUND].max(0)
    sizes = outputs[2:4].T.exp() * STRIDE
    boxes = torch.cat([CELLS + outputs[:2].T * STRIDE - sizes / 2, sizes], 1).tolist()
    overlaps = iou(boxes, boxes, [False] * len(boxes))
    kept: list[int] = []
    for cell in scores.topk(20).indices.tolist():
        if (overlaps[cell, kept] < 0.3).all():
            kept.append(cell)
    return [{"bbox": boxes[cell], "category_id": int(labels[cell]), "score": float(scores[cell])} for cell in kept]


def mean_average_precision(scenes: dict[str, Tensor]) -> dict[str, float]:
    found = [{"image_id": scene, **box} for scene, outputs in enumerate(scenes["outputs"]) for box in detect(outputs)]
    rows = [
        (scene, row) for scene, rows in enumerate(scenes["objects"].tolist()) for row in rows if row[4] < BACKGROUND
    ]
    with contextlib.redirect_stdout(io.StringIO()):  # pycocotools prints its progress
        truth = COCO()
        truth.dataset["images"] = [{"id": scene} for scene in range(len(scenes["objects"]))]
        truth.dataset["categories"] = [{"id": label} for label in range(BACKGROUND)]
        truth.dataset["annotations"] = [
            {"id": number, "image_id": scene, "bbox": [x, y, w, h], "area": w * h, "category_id": label, "iscrowd": 0}
            for number, (scene, (x, y, w, h, label)) in enumerate(rows, 1)
        ]
        truth.createIndex()
        evaluation = COCOeval(truth, truth.loadRes(found), "bbox")
        evaluation.params.iouThrs, evaluation.params.maxDets, evaluation.params.areaRng = [0.5], [100], [[0, SIZE**2]]
        evaluation.evaluate()
        evaluation.accumulate()
    return {"map50": float(evaluation.eval["precision"].mean())}


random.seed(0)
torch.manual_seed(0)
digits = np.loadtxt(Path(__file__).parent / "../digits/digits.csv.gz", np.float32, delimiter=",")
train = Scenes(digits[:1437], [data.astronaut(), data.cat(), data.hubble_deep_field(), data.brick(), data.gravel()])
held_out = Scenes(digits[1437:], [data.coffee(), data.rocket(), data.camera()])
validation = [held_out[index] for index in range(400)]

layers = [block(3, 16, 2), block(16, 32), nn.MaxPool2d(2), block(32, 64), nn.MaxPool2d(2), block(64, 64)]
model = nn.Sequential(*layers, nn.Conv2d(64, 4 + BACKGROUND + 1, 1), nn.Flatten(2))  # a box and class scores per cell
model.to(memory_format=torch.channels_last)  # faster on a CPU
optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)

run = muster.Run(model, optimizer, schedule, shards=2)
run.evaluate(
    validation,
    lambda batch: {"outputs": model(batch["image"]), "objects": batch["objects"]},
    every=250,
    batch_size=50,
    compute_metrics=mean_average_precision,
)
for step in run.steps(train, batch_size=16, count=options.steps):
    for batch in step:
        outputs = model(batch["image"])
        box_errors = (outputs[:, :4].mT - batch["boxes"]).abs().sum(2) * (batch["classes"] != BACKGROUND)
        loss = F.cross_entropy(outputs[:, 4:], batch["classes"]) + 0.5 * box_errors.mean()
        loss.backward()
        run.log(loss=loss)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    schedule.step()

if run.is_first:
    print(f"result: map50={run.evaluation['map50']:.4f}")
