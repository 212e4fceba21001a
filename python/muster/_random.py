"""Seeding that keeps random numbers the same on every rank and across restarts."""

import hashlib
import random
import sys

import torch


def seed(key: int) -> None:
    """Seed the global generators of PyTorch, ``random`` and, if it is imported, NumPy."""
    torch.default_generator.manual_seed(key)
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.manual_seed_all(key)
    random.seed(key)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(key % (1 << 32))


def seed_for(*keys: int) -> None:
    """Seed the global generators from a hash of the given integers."""
    digest = hashlib.sha256(repr(keys).encode()).digest()
    seed(int.from_bytes(digest[:8], "little") >> 2)


def seed_if_unseeded() -> None:
    """Seed with 0 if the program has not seeded, so that all ranks get the same initial weights and file order."""
    # PyTorch's default seed has 53 random bits. A seed chosen by the user is assumed to fit in 32.
    if torch.initial_seed() >= 1 << 32:
        seed(0)
        # CUDA seeds itself randomly on initialization. This call is deferred until then, and does not initialize CUDA.
        torch.cuda.manual_seed_all(0)
