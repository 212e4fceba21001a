"""Writes the test images, and Pillow's result for each as NAME.CHANNELSxHEIGHTxWIDTH.raw."""

import subprocess
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageOps

FOLDER = Path(__file__).parent


def save(name: str, image: Image.Image, shape: tuple[int, int, int], **options: Any) -> None:
    """Saves an image, and the sample that Pillow computes from the saved file."""
    image.save(FOLDER / name, **options)
    save_reference(name, shape)


def save_with_cjpeg(name: str, image: Image.Image, sampling: str, scans: str) -> None:
    """Saves a JPEG layout that Pillow reads but cannot write."""
    with tempfile.TemporaryDirectory() as folder:
        image.save(Path(folder, "image.ppm"))
        Path(folder, "scans").write_text(scans)
        command = ["cjpeg", "-optimize", "-sample", sampling, "-scans", "scans", "image.ppm"]
        (FOLDER / name).write_bytes(subprocess.check_output(command, cwd=folder))
    save_reference(name, (3, 9, 9))


def save_reference(name: str, shape: tuple[int, int, int]) -> None:
    """Saves the sample that Pillow computes from a file."""
    image = ImageOps.exif_transpose(Image.open(FOLDER / name))
    if image.mode.startswith("I"):
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    channels, height, width = shape
    image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    image = ImageOps.fit(image.convert("L" if channels == 1 else "RGB"), (width, height), Image.Resampling.BILINEAR)
    pixels = np.atleast_3d(np.asarray(image)).transpose(2, 0, 1)
    (FOLDER / f"{name}.{channels}x{height}x{width}.raw").write_bytes(pixels.tobytes())


def exif(orientation: int) -> Image.Exif:
    """Returns EXIF data with an orientation tag."""
    tags = Image.Exif()
    tags[0x0112] = orientation
    return tags


y, x = np.mgrid[:18, :26]
rgba = Image.fromarray(np.dstack([x * 9, y * 14, 250 - x * y // 2, 255 - x * 5 - y * 7]).astype(np.uint8))
rgb = rgba.convert("RGB")
save("alpha.png", rgba, (3, 7, 7))
save("gray-alpha.png", rgba.convert("LA"), (3, 5, 5))
save("palette.png", rgb.quantize(16), (1, 9, 13), transparency=3)
save("1-bit.png", rgb.convert("1"), (1, 27, 39))
save("16-bit.png", Image.fromarray((x * 2000 + y * 700).astype(np.uint16)), (1, 6, 6))
save("rotated.png", rgb, (3, 6, 6), exif=exif(6))
save("rotated.jpg", rgb, (3, 6, 6), exif=exif(8), optimize=True)
save("baseline.jpg", rgb, (3, 18, 26), optimize=True)
save("standard-tables.jpg", rgb, (3, 6, 6))
save("progressive.jpg", rgb, (3, 9, 9), progressive=True)
save("gray.jpg", rgb.convert("L"), (1, 9, 9), optimize=True)
save("cmyk.jpg", rgb.convert("CMYK"), (3, 9, 9), optimize=True)
save("lossy.webp", rgb, (3, 6, 6))
save("rotated-alpha.webp", rgba, (3, 6, 6), lossless=True, exif=exif(6))
save("rgb.bmp", rgb, (3, 6, 6))
save("palette.bmp", rgb.quantize(16), (3, 6, 6))
save("1-bit.bmp", rgb.convert("1"), (3, 6, 6))
save_with_cjpeg("three-scans.jpg", rgb, sampling="2x2", scans="0; 1; 2;")
save_with_cjpeg("fine-chroma.jpg", rgb, sampling="1x1,2x2,2x2", scans="0 1 2;")
save_with_cjpeg("factor-3.jpg", rgb, sampling="3x1", scans="0 1 2;")
