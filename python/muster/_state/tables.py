"""Tables: large tensors of the state, of which a step writes only some rows, or none.

They are the parameters with sparse gradients, their optimizers' state, and the largest buffers. The host keeps no space
for their gradients. To be able to undo an update, it copies only the rows that are announced here. It verifies that no
others were written, so a wrong announcement never gives a wrong result.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from muster._internals import pytorch
from muster._tensors.memory import num_values

# Announcing rows of a smaller table would save less time than it takes.
_MIN_DIVIDED_SIZE = 1 << 18

# The type of `Host.announce_rows`.
Announce = Callable[[bytes, bool], None]


@dataclass
class _Table:
    number: int
    view: Tensor
    # The index of the parameter whose gradient selects the rows. A buffer has none.
    parameter: int | None
    # The rows that the current update may write, on the host. None stands for all rows.
    rows: Tensor | None = None
    # The checksum of each row of `view`, on the device that has the values.
    row_checksums: Tensor | None = None


class Tables:
    """The tables in the shared memory."""

    def __init__(self, views: Iterable[tuple[Tensor, int | None]], announce: Announce) -> None:
        """``views`` pairs each table with the index of its parameter."""
        tables = (_Table(number, view, parameter) for number, (view, parameter) in enumerate(views))
        self._tables = {id(table.view): table for table in tables}
        self._announce = announce

    def begin_update(self, gradients: Mapping[int, Tensor], waits: bool) -> None:
        """Announce the rows that have a gradient. ``gradients`` has that of each parameter, by its index."""
        rows = {index: pytorch.sparse_indices(each)[0].cpu() for index, each in gradients.items() if each.is_sparse}
        messages = []
        for table in self._tables.values():
            if table.parameter is None:
                continue
            if table.view.numel() < _MIN_DIVIDED_SIZE:
                table.rows = None
            elif table.parameter in gradients:
                table.rows = rows.get(table.parameter)
            else:
                table.rows = torch.empty(0, dtype=torch.int64, device="cpu")
            messages += _describe(table, table.rows)
        if messages:
            self._announce(b"".join(messages), waits)

    def before_write(self, view: Tensor) -> None:
        """Announce that all of a view will be written, if it is a table."""
        if table := self._tables.get(id(view)):
            self._announce(b"".join(_describe(table, rows=None)), True)
            table.row_checksums = None

    def write(self, view: Tensor, values: Tensor) -> None:
        """Overwrite any view of the state."""
        self.before_write(view)
        view.copy_(values)

    def download(self, view: Tensor, values: Tensor) -> None:
        """Overwrite a view with values on a device. Of a table, only the rows that have changed are transferred."""
        table = self._tables.get(id(view))
        if table is None or table.rows is None or values.shape != view.shape or not values.is_contiguous():
            self.write(view, values)
            return
        checksums = _row_checksums(values)
        rows = table.rows.to(values.device)
        if table.row_checksums is None or (checksums != table.row_checksums).index_fill_(0, rows, False).any():
            self.write(view, values)
        else:
            view[table.rows] = values[rows].to(view)
        table.row_checksums = checksums

    def forget_downloads(self) -> None:
        """Record that the host has replaced the state."""
        for table in self._tables.values():
            table.rows = table.row_checksums = None


def expecting_sparse_gradients(modules: Sequence[nn.Module]) -> set[int]:
    """Return the ``id`` of each parameter that belongs only to layers with ``sparse=True``.

    This guess decides the layout. Whether a gradient travels as a sparse one depends only on the gradient itself.
    """
    sparse: set[int] = set()
    dense: set[int] = set()
    for module in modules:
        found = sparse if vars(module).get("sparse") is True else dense
        parameters = pytorch.own_parameters(module).values()
        found.update(id(each) for each in parameters if each is not None and each.dim() and each.numel())
    return sparse - dense


def has_rows_of(parameter: Tensor, shape: torch.Size, dtype: torch.dtype) -> bool:
    """Return whether a tensor of an optimizer has a row of whole float32 values for each row of a parameter."""
    return shape[:1] == parameter.shape[:1] and shape.numel() > 0 and shape[1:].numel() * dtype.itemsize % 4 == 0


def _describe(table: _Table, rows: Tensor | None) -> list[bytes]:
    """Return a table's part of an announcement: its number, the length of a row, the number of rows, and those rows."""
    length = num_values(table.view.shape, table.view.dtype)
    if rows is None:
        # A whole table counts as one long row.
        return [_to_bytes(table.number, length, 1, 0)]
    return [_to_bytes(table.number, length // len(table.view), len(rows)), rows.numpy().tobytes()]


def _to_bytes(*numbers: int) -> bytes:
    return b"".join(number.to_bytes(8, "little") for number in numbers)


def _row_checksums(values: Tensor) -> Tensor:
    data = values.detach().view(len(values), -1).view(torch.uint8)
    dtype = next(each for each in (torch.int64, torch.int32, torch.int16) if data.shape[1] % each.itemsize == 0)
    return data.view(dtype).sum(1, dtype=dtype)
