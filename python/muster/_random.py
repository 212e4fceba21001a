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
