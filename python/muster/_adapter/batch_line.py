"""The part that the adapters' messages about the global batch have in common."""

import math


def describe_shards(num_shards: int, batch_size: int, unit: int = 1) -> str:
    """Return a text such as "2 shards of 4" for a global batch that is divided in pieces of ``unit`` samples."""
    largest = math.ceil(batch_size / unit / num_shards) * unit
    shards = "1 shard" if num_shards == 1 else f"{num_shards} shards"
    return f"{shards} of {largest}" if largest * num_shards == batch_size else f"{shards} of up to {largest}"
