"""A fingerprint of the factors besides the code that affect results: the PyTorch build and the CPU or GPU."""

import hashlib

import torch
import torch.nn.functional as F


def numerics(device: torch.device) -> str:
    """Return the PyTorch version and a digest of the outputs of a few test operations.

    Ranks with different fingerprints would not produce bitwise-identical results.
    """
    values = (torch.arange(64 * 64, device=device).remainder(97) - 48).reshape(64, 64) / 31
    images = values.reshape(4, 4, 16, 16)
    # Libraries split a long inner dimension into blocks whose size can depend on the CPU's caches.
    deep = (torch.arange(32 * 2048, device=device).remainder(89) - 44).reshape(32, 2048) / 29
    results = [
        values @ values.T,
        deep @ deep.T,
        F.conv2d(images, images[:, :, :3, :3]),
        F.layer_norm(values, [64]),
        torch.softmax(values, 1),
        F.gelu(values),
        values.tanh().sum(),
    ]
    digest = hashlib.sha256()
    for result in results:
        digest.update(bytes(result.contiguous().view(-1).view(torch.uint8).tolist()))
    gpu = f" on {torch.cuda.get_device_name(device)}" if device.type == "cuda" else ""
    return f"torch {torch.__version__}{gpu} ({digest.hexdigest()[:8]})"
