"""Tests that exported files contain the model weights under the right names, in valid safetensors format."""

import json
import struct
import tempfile
import unittest
from pathlib import Path

import muster
import torch
from muster._state.export import write
from torch import Tensor, nn

TYPES = ["float64", "float32", "float16", "bfloat16", "int64", "int32", "int16", "int8", "uint8", "bool", "complex64"]


def read(path: Path) -> dict[str, Tensor]:
    """Parse a file according to the safetensors specification."""
    raw = path.read_bytes()
    (length,) = struct.unpack("<Q", raw[:8])
    header = json.loads(raw[8 : 8 + length])
    values = raw[8 + length :]
    header.pop("__metadata__")
    names = {"F": "float", "BF": "bfloat", "I": "int", "U": "uint", "C": "complex"}
    tensors = {}
    end = 0
    for name, entry in sorted(header.items(), key=lambda pair: pair[1]["data_offsets"]):
        kind = entry["dtype"].rstrip("0123456789")
        dtype = getattr(torch, entry["dtype"].replace(kind, names.get(kind, "bool")))
        start, next_end = entry["data_offsets"]
        assert start == end, "there is a gap before a tensor"
        end = next_end
        flat = torch.frombuffer(bytearray(values[start:end]), dtype=dtype) if end > start else torch.empty(0)
        tensors[name] = flat.to(dtype).reshape(entry["shape"])
    assert end == len(values), "there are trailing bytes after the tensors"
    return tensors


class Tied(nn.Module):
    """A model whose embedding is tied to its output layer, as in most language models."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(5, 3)
        self.norm = nn.BatchNorm1d(3)
        self.head = nn.Linear(3, 5, bias=False)
        self.head.weight = self.table.weight


class ExportTest(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.path = Path(folder.name) / "model.safetensors"

    def assert_same(self, found: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
        self.assertEqual(found.keys(), expected.keys())
        for name, tensor in expected.items():
            self.assertEqual(found[name].dtype, tensor.dtype, name)
            self.assertTrue(torch.equal(found[name], tensor), name)

    def test_tied_tensors_round_trip_with_strict_load(self) -> None:
        model = Tied()
        muster.Run(model, torch.optim.SGD(model.parameters(), 0.1)).export(self.path)
        found = read(self.path)
        self.assert_same(found, model.state_dict())
        Tied().load_state_dict(found)
        self.assertEqual([entry.name for entry in self.path.parent.iterdir()], [self.path.name])

    def test_multiple_models_get_distinct_names(self) -> None:
        models = nn.Sequential(nn.Linear(1, 1), nn.Sequential(nn.Linear(1, 2))), nn.Sequential(nn.Linear(1, 3))
        muster.Run(*models, torch.optim.SGD(models[0].parameters(), 0.1)).export(str(self.path))
        expected = {
            f"{index}.{name}": tensor
            for index, model in enumerate(models)
            for name, tensor in model.state_dict().items()
        }
        self.assertEqual(len(expected), 6)
        self.assert_same(read(self.path), expected)

    def tensors(self) -> dict[str, Tensor]:
        """Return a tensor of each dtype, plus non-contiguous, scalar, empty and conjugate tensors."""
        base = torch.arange(-6, 6).reshape(3, 4)
        tensors = {name: base.abs().to(getattr(torch, name)) for name in TYPES}
        views = {"transposed": base.t(), "expanded": torch.ones(1).expand(3), "scalar": torch.tensor(2.5)}
        return {**tensors, **views, "empty": base[:0], "conjugate": torch.tensor([1 + 2j]).conj()}

    def test_every_dtype_round_trips(self) -> None:
        write(self.path, self.tensors())
        self.assert_same(read(self.path), self.tensors())

    def test_safetensors_package_reads_the_same_tensors(self) -> None:
        from safetensors.torch import load_file

        write(self.path, self.tensors())
        self.assert_same(load_file(self.path), self.tensors())

    def test_unsupported_value_is_rejected_by_name_and_keeps_the_old_file(self) -> None:
        write(self.path, {"a": torch.ones(1)})
        for value in ({"scale": 1}, torch.eye(2).to_sparse()):
            with self.assertRaisesRegex(TypeError, "layer.extra is .* torch.save"):
                write(self.path, {"layer.extra": value})
        self.assert_same(read(self.path), {"a": torch.ones(1)})
