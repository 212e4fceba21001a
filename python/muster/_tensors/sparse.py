"""Sparse tensors and their entries. A sparse gradient is in PyTorch's coordinate format."""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional

from muster._internals import pytorch


def create_sparse(indices: Tensor, values: Tensor, shape: Sequence[int], is_coalesced: bool = False) -> Tensor:
    """Return a sparse tensor without copying or checking its entries."""
    return torch.sparse_coo_tensor(
        indices, values, tuple(shape), device=values.device, check_invariants=False, is_coalesced=is_coalesced
    )


def stored_values(tensor: Tensor) -> Tensor:
    """Return a dense tensor as it is, and a view of the values of a sparse one. An index may have several of those."""
    if tensor.layout == torch.strided:
        return tensor
    return pytorch.sparse_values(tensor) if tensor.is_sparse else tensor.values()


def coalesce(tensor: Tensor) -> Tensor:
    """Add the entries that have the same index, in their order. This is several times as fast as PyTorch's method."""
    if not tensor.is_sparse or tensor.is_coalesced():
        return tensor
    values = stored_values(tensor)
    if tensor.sparse_dim() != 1 or not values.numel():
        return tensor.coalesce()
    rows, order = pytorch.sparse_indices(tensor)[0].sort(stable=True)
    rows, counts = rows.unique_consecutive(return_counts=True)
    sums = functional.embedding_bag(order, values.reshape(len(order), -1), counts.cumsum(0) - counts, mode="sum")
    return create_sparse(rows[None], sums.view(-1, *values.shape[1:]), tensor.shape, is_coalesced=True)
