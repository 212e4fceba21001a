"""Train a small network to repaint photos in the style of one image (Johnson et al., 2016).

python style_transfer.py                 in a single process
muster run --nproc 2 style_transfer.py   on two ranks, with bitwise-identical results

The loss compares features of a frozen, pretrained ResNet-50. The task is shrunk to its first four residual blocks, and
to 64x64 crops of three photos. A fourth photo is for validation: the program reports the loss on it before and after
training, and saves a picture of that photo, the style and the result.

Model: microsoft/resnet-50 (Apache-2.0). Images, from scikit-image: photos by NASA and SpaceX (public domain), Stefan
van der Walt and Rachel Michetti (CC0). The style is a micrograph from the Center for Microscopy and Molecular Imaging
(no known copyright restrictions). style_transfer.jpg shows Michetti's photo, that micrograph and the default result.
"""

import argparse

import muster
import numpy as np
import torch
from PIL import Image, ImageOps
from skimage import data
from torch import Tensor, nn
from transformers import ResNetModel

CROP = 64
MEAN, STD = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]]).view(2, 3, 1, 1)  # of ImageNet

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--steps", type=int, default=300)
parser.add_argument("--style-weight", type=float, default=6.0)
parser.add_argument("--output", default="style_transfer.jpg", help="the file for the picture")
options = parser.parse_args()


def square(pixels: np.ndarray) -> Tensor:
    return torch.tensor(np.array(ImageOps.fit(Image.fromarray(pixels), (256, 256)))).permute(2, 0, 1) / 255


def crops(photo: Tensor, stride: int) -> list[Tensor]:
    starts = range(0, photo.shape[1] - CROP + 1, stride)
    return [photo[:, top : top + CROP, left : left + CROP] for top in starts for left in starts]


# The ResNet never changes, so it is not a part of muster.Run.
resnet = ResNetModel.from_pretrained("microsoft/resnet-50").requires_grad_(False).eval()


def features(images: Tensor) -> list[Tensor]:
    stem = resnet.embedder.embedder((images - MEAN) / STD)
    first = resnet.encoder.stages[0](resnet.embedder.pooler(stem))
    return [stem, first, resnet.encoder.stages[1].layers[0](first)]


def gram(maps: Tensor) -> Tensor:
    """Return the correlations between the channels, which describe texture and colour but not layout."""
    maps = maps.flatten(2)
    return maps @ maps.mT / maps.shape[2]


style, photo = square(data.immunohistochemistry()), square(data.coffee())
style_grams = [gram(maps) for maps in features(style[None])]


def losses(outputs: Tensor, photos: Tensor) -> dict[str, Tensor]:
    """Return the loss and its two terms. Each layer's error is relative to the size of its target."""
    found, content = features(outputs), features(photos)[-1]
    content_loss = ((found[-1] - content).square().mean((1, 2, 3)) / content.square().mean((1, 2, 3))).mean()
    style_loss = sum(
        (gram(maps) - target).square().mean() / target.square().mean()
        for maps, target in zip(found, style_grams, strict=True)
    )
    return {"loss": content_loss + options.style_weight * style_loss, "content": content_loss, "style": style_loss}


def block(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, 3, stride, 1, padding_mode="reflect")
    return nn.Sequential(convolution, nn.GroupNorm(outputs, outputs), nn.ReLU())  # instance normalization


class Painter(nn.Module):
    """An encoder and decoder with a skip connection. It is convolutional, so it also paints whole photos."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = block(3, 16)
        down, up = [block(16, 32, 2), block(32, 32, 2)], [nn.Upsample(scale_factor=2), block(32, 16)]
        self.middle = nn.Sequential(*down, block(32, 32), block(32, 32), *up, nn.Upsample(scale_factor=2))
        self.decoder = nn.Sequential(block(16, 16), nn.Conv2d(16, 3, 3, padding=1, padding_mode="reflect"))

    def forward(self, photos: Tensor) -> Tensor:
        fine = self.encoder(photos)
        return self.decoder(fine + self.middle(fine)).sigmoid()


torch.manual_seed(0)
model = Painter()
optimizer = torch.optim.Adam(model.parameters(), 5e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)
train = [crop for pixels in (data.astronaut(), data.cat(), data.rocket()) for crop in crops(square(pixels), 8)]
validation = torch.stack(crops(photo, CROP))
with torch.no_grad():  # before muster.Run, which restores the trained weights after a restart
    loss_before, loss_of_photo = (losses(outputs, validation)["loss"] for outputs in (model(validation), validation))

run = muster.Run(model, optimizer, schedule, shards=2)
run.evaluate(list(validation), lambda photos: losses(model(photos), photos), every=100, batch_size=4)
for step in run.steps(train, batch_size=4, count=options.steps):
    for photos in step:
        terms = losses(model(photos), photos)
        terms["loss"].backward()
        run.log(**terms)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    schedule.step()

if run.is_first:
    picture = torch.cat([photo, style, model(photo[None])[0].detach()], 2)
    Image.fromarray((255 * picture).round().byte().permute(1, 2, 0).numpy()).save(options.output)
    print(f"result: loss={run.evaluation['loss']:.4f} loss_before={loss_before:.4f} loss_of_photo={loss_of_photo:.4f}")
