"""Tests of the state files of replica groups, on forked gloo processes, against unsharded PyTorch."""

import functools
import itertools
import multiprocessing
import os
import tempfile
import unittest
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from muster._groups import export, file_format, hashing
from muster._groups.files import GradientReader, StateReader, _encode, encode_gradients, encode_state, hash_terms
from muster._groups.host_copy import write_file
from muster._groups.layout import Layout, distribute_like
from muster._state.export import write
from muster._tensors.dtensor import local
from safetensors.torch import load_file
from torch import nn
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.distributed.checkpoint import HuggingFaceStorageReader, load
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard

# `Member("2d").update().save(...)` wrote the positions in format version 1. Never record them again.
RECORDED = Path(__file__).resolve().parents[3] / "ml/inference/testdata/group-v1"
LAYOUTS = ("fsdp", "2d", "hsdp", "pipeline", "plain")


def run_group(size, function):
    """Call ``function`` on each member of a new group, and return their exit codes."""

    def member(position, store):
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        torch.set_num_threads(1)
        dist.init_process_group("gloo", store, timeout=timedelta(seconds=120), world_size=size, rank=position)
        function()
        dist.barrier()

    # The first optimizer imports many modules, which the members then inherit.
    torch.optim.SGD([torch.zeros(1)]).step()
    with tempfile.TemporaryDirectory() as folder:
        context = multiprocessing.get_context("fork")
        members = [context.Process(target=member, args=(index, f"file://{folder}/store")) for index in range(size)]
        for process in members:
            process.start()
        for process in members:
            process.join()
        return [process.exitcode for process in members]


def in_group(size):
    def decorate(test):
        return functools.wraps(test)(lambda self: self.assertEqual(run_group(size, lambda: test(self)), [0] * size))

    return decorate


@functools.cache
def mesh_of(*shape):
    return init_device_mesh("cpu", shape, mesh_dim_names=("outer", "inner")[: len(shape)])


def write_state(path, *arguments):
    return write_file(path, encode_state(*arguments))


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


class Member:
    """A model with uneven and empty shards, tied weights, a plain parameter and unusual buffers, and its optimizer."""

    def __init__(self, layout, optimizer=None):
        shapes = {"up": (3, 5), "down": (5, 3), "gate": (3, 2), "table": (2, 3), "head": (2, 3)}
        model = self.model = nn.Module()
        for name, shape in shapes.items():
            model.add_module(name, nn.Linear(*shape, bias=False))
        model.head.weight = model.table.weight
        for index, parameter in enumerate(model.parameters()):
            parameter.data = torch.arange(1.0, parameter.numel() + 1).view_as(parameter) + 16 * index
        model.scale = nn.Parameter(torch.tensor(0.123), requires_grad=False)
        model.register_buffer("count", torch.tensor(123456789))
        model.register_buffer("transposed", torch.arange(6).view(2, 3).bfloat16().T)
        model.register_buffer("rotary", torch.tensor([1j]), persistent=False)
        self._shard(layout)
        # These settings keep every result exact, on any processor: eps is lost in rounding.
        optimizer = optimizer or functools.partial(torch.optim.Adam, lr=0.5, betas=(0.5, 0.0), eps=1e-30)
        self.optimizer = optimizer(model.parameters())
        buffers = dict(model.named_buffers())
        self.tensors = dict(model.named_parameters()) | buffers
        self.layout = Layout(self.tensors, buffers, model.state_dict(keep_vars=True))
        self.state = self.layout, self.tensors, [self.optimizer]

    def _shard(self, layout):
        if layout == "plain":
            return
        mesh = mesh_of(dist.get_world_size()) if layout == "fsdp" else mesh_of(2, 2)
        if layout == "2d":
            plan = {"up": ColwiseParallel(), "down": RowwiseParallel(), "gate": ColwiseParallel()}
            parallelize_module(self.model, mesh["inner"], plan)
            mesh = mesh["outer"]
        if layout == "pipeline":
            for name in [["up", "down"], ["gate", "table", "head"]][mesh.get_local_rank("outer")]:
                delattr(self.model, name)
            mesh = mesh["inner"]
        fully_shard(self.model, mesh=mesh, ignored_params={self.model.scale})

    def update(self):
        for parameter in self.model.parameters():
            if parameter.requires_grad:
                parameter.grad = distribute_like(parameter, local(parameter).detach().clone())
        self.optimizer.step()
        return self

    def save(self, folder):
        folder.mkdir(exist_ok=True)
        write_state(folder / f"{self.layout.position}.safetensors", *self.state, b"objects %d" % self.layout.position)
        if dist.is_initialized():
            dist.barrier()
        return folder

    def load(self, folder):
        reader = StateReader(*self.state)
        paths = sorted(folder.iterdir(), reverse=True)
        for path in paths:
            reader.read(path, is_last=path == paths[-1])
        return self

    def optimizer_state(self):
        states = {name: self.optimizer.state.get(tensor, {}) for name, tensor in self.tensors.items()}
        return {f"optimizer.state.{name}.{key}": states[name][key] for name in states for key in sorted(states[name])}

    def values(self):
        return {name: local(value) for name, value in (self.tensors | self.optimizer_state()).items()}


class FilesTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)

    @in_group(4)
    def test_every_layout_continues_from_every_other(self):
        saved = [Member(layout).update().save(self.folder / layout) for layout in LAYOUTS]
        for layout in LAYOUTS:
            expected = Member(layout).update().update().values()
            member = Member(layout)
            for folder in saved:
                assert_equal(member.load(folder).update().values(), expected)

    @in_group(3)
    def test_recorded_files_load_with_another_group_size(self):
        assert_equal(Member("fsdp").load(RECORDED / "positions").values(), Member("fsdp").update().values())

    def test_recorded_exports_have_the_unsharded_state(self):
        member = Member("plain").update()
        assert_equal(load_file(RECORDED / "merged/model.safetensors"), dict(member.model.state_dict()))
        assert_equal(load_file(RECORDED / "merged/optimizer.safetensors"), member.optimizer_state())

    @in_group(4)
    def test_stock_pytorch_loads_positions_and_exports_in_any_layout(self):
        folders = [Member("2d").update().save(self.folder / "2d"), RECORDED / "merged"]
        for layout, folder in itertools.product(LAYOUTS, folders):
            member = Member(layout)
            weights, optimizer_state = get_state_dict(member.model, member.optimizer)
            state = {**weights, "optimizer": {"state": optimizer_state["state"]}}
            if folder == folders[0]:
                state.pop("head.weight", None)
            load(state, storage_reader=HuggingFaceStorageReader(str(folder)))
            assert_equal(member.values(), Member(layout).update().values())

    @in_group(2)
    def test_same_layout_needs_only_its_own_file_and_another_needs_all(self):
        own = dist.get_rank()
        paths = sorted(Member("fsdp").update().save(self.folder).iterdir())
        reader = StateReader(*Member("fsdp").state)
        self.assertTrue(reader.read(paths[own]))
        self.assertEqual(reader.objects, {own: b"objects %d" % own})
        reader = StateReader(*Member("plain").state)
        self.assertFalse(reader.read(paths[1]))
        with self.assertRaisesRegex(ValueError, r"lacks the files of positions \[0\]"):
            reader.read(paths[1], is_last=True)
        self.assertTrue(reader.read(paths[0]))
        self.assertEqual(reader.objects, {0: b"objects 0", 1: b"objects 1"})

    @in_group(2)
    def test_other_optimizers_continue_exactly(self):
        for index, optimizer in enumerate([torch.optim.Adagrad, torch.optim.NAdam, torch.optim.RMSprop]):
            member = Member("fsdp", optimizer).update()
            restored = Member("fsdp", optimizer).load(member.save(self.folder / str(index)))
            assert_equal(restored.update().values(), member.update().values())

    @in_group(2)
    def test_optimizer_state_may_hold_python_values_and_local_or_replicated_tensors(self):
        member = Member("fsdp")
        weight = member.model.up.weight
        state = member.optimizer.state[weight] = {"step": 3, "unset": None, "local": local(weight) * 2}
        state["replicated"] = DTensor.from_local(torch.ones(3), weight.device_mesh)
        restored = Member("fsdp").update().load(member.save(self.folder))
        (restored_state,) = restored.optimizer.state.values()
        assert_equal(restored_state.pop("replicated").full_tensor(), state.pop("replicated").full_tensor())
        assert_equal(restored_state, state)

    @in_group(4)
    def test_gradients_are_resharded_and_absent_ones_stay_absent(self):
        source = Member("2d")
        target = Member("fsdp")
        contents = encode_gradients(source.layout, {"up.weight": source.model.up.weight}, b"")
        write_file(self.folder / str(dist.get_rank()), contents)
        dist.barrier()
        gradients = {name: torch.zeros_like(values) for name, values in target.values().items()}
        reader = GradientReader(target.layout, gradients)
        self.assertEqual([reader.read(path) for path in self.folder.iterdir()], [False, False, False, True])
        self.assertEqual(reader.names, {"up.weight"})
        assert_equal(gradients["up.weight"], local(target.model.up.weight))

    def test_longer_buffer_is_reused_and_not_kept_mapped(self):
        with open(self.folder / "state-buffer", "wb", buffering=0) as buffer:
            size = buffer.write(b"x" * 100_000)
            path = buffer.name
            member = Member("plain").update()
            restored = Member("plain")
            length = write_state(path, *member.state, b"objects 0")
            content = (member.save(self.folder) / "0.safetensors").read_bytes()
            self.assertEqual(Path(path).read_bytes(), content + b"x" * (size - length))
            reader = StateReader(*restored.state)
            self.assertTrue(reader.read(path))
            assert_equal(restored.values(), member.values())
            self.assertNotIn("state-buffer", Path("/proc/self/maps").read_text())

    def test_other_models_and_formats_are_refused(self):
        path = self.folder / "state"
        saved = {"a": torch.zeros(2)}
        length = write_state(path, Layout(saved), saved, [], b"")

        def read(**tensors):
            StateReader(Layout(tensors), tensors, []).read(path)

        self.assertRaisesRegex(ValueError, r"a is .* \[2\] in the saved state, but .* \[3\]", read, a=torch.zeros(3))
        self.assertRaisesRegex(ValueError, "but torch.float64", read, a=torch.zeros(2).double())
        self.assertRaisesRegex(ValueError, "saved state has the tensor a", read, b=torch.zeros(2))
        self.assertRaisesRegex(ValueError, "model has the tensor b", read, b=torch.zeros(2), **saved)
        with patch.object(file_format, "VERSION", 0):
            self.assertRaisesRegex(RuntimeError, "format version 1.*upgrade Muster", read, **saved)
        for size in (length - 1, 20, 0):
            os.truncate(path, size)
            self.assertRaisesRegex(ValueError, "is truncated", read, **saved)

    @in_group(2)
    def test_ambiguous_layouts_are_refused_on_all_members(self):
        own = dist.get_rank()
        mesh = mesh_of(2)
        uneven = DTensor.from_local(torch.ones(1 + 2 * own), mesh, [Shard(0)], shape=torch.Size([4]), stride=(1,))
        for tensor, message in [
            (torch.tensor([own]), "different values at positions 0 and 1"),
            (DTensor.from_local(torch.tensor([own]), mesh_of(2, 1)["inner"]), "different values"),
            (torch.zeros(1 + own), r"\[1\] at position 0 .* \[2\] at position 1"),
            (torch.zeros(1, device=["cpu", "meta"][own]), "meta device"),
            (DTensor.from_local(torch.ones(2), mesh, [Partial()]), "not one slice"),
            (DTensor.from_local(torch.ones(2), mesh, [_StridedShard(0, split_factor=2)]), "not one slice"),
            (uneven, r"imply \[2\]"),
        ]:
            self.assertRaisesRegex(ValueError, message, Layout, {"w": tensor})

    @in_group(2)
    def test_values_that_diverge_later_are_never_merged_silently(self):
        member = Member("fsdp")
        path = self.folder / "model"
        member.model.count += dist.get_rank()
        with self.assertLogs("muster") as logs:
            self.assertEqual(Member("plain").load(member.save(self.folder / "buffer")).model.count, 123456789)
        self.assertIn("different values of count", logs.output[0])
        with patch.object(export, "warn") as warn:
            export.export(path, member.model.state_dict(), buffers=["count"])
        self.assertEqual("count differ" in str(warn.call_args_list), dist.get_rank() == 0)
        member.model.scale += dist.get_rank()
        folder = member.save(self.folder / "parameter")
        assert_equal(Member("fsdp").load(folder).values(), member.values())
        with self.assertRaisesRegex(ValueError, "different values of scale"):
            Member("plain").load(folder)
        with self.assertRaisesRegex(ValueError, "scale has different values"):
            export.export(path, member.model.state_dict(), buffers=["count"])

    @in_group(4)
    def test_hashes_and_exports_do_not_depend_on_the_layout(self):
        hashes = set()
        expected = self.folder / "expected"
        write(expected, dict(sorted(Member("plain").update().model.state_dict().items())))
        for layout in LAYOUTS:
            member = Member(layout).update()
            terms = [None] * 4
            dist.all_gather_object(terms, hash_terms(*member.state))
            hashes.add(tuple(sum(column) % 2**64 for column in zip(*terms, strict=True)))
            for piece_bytes in (16, 1024):
                with patch.object(export, "_PIECE_BYTES", piece_bytes):
                    export.export(self.folder / layout, member.model.state_dict())
                self.assertEqual((self.folder / layout).read_bytes(), expected.read_bytes())
        self.assertEqual(len(hashes), 1)

    @in_group(2)
    def test_failed_export_raises_instead_of_hanging(self):
        weights = Member("fsdp").model.state_dict()
        self.assertRaises(FileNotFoundError, export.export, self.folder / "missing/model", weights)
        if dist.get_rank() == 0:
            with patch.object(export, "_ARRIVAL_TIMEOUT_S", 0), self.assertRaisesRegex(RuntimeError, "only 1 of the 2"):
                export.export(self.folder / "model", weights)
        self.assertEqual(list(self.folder.iterdir()), [])

    def test_result_of_a_functional_collective_is_stored_as_a_plain_tensor(self):
        form, values = _encode("norms", AsyncCollectiveTensor(torch.ones(2)), torch.ones(2, 2))
        self.assertEqual((form, type(values), values.tolist()), ("whole", torch.Tensor, [1, 1]))


class HashTest(unittest.TestCase):
    def test_zeros_are_mixed_as_in_splitmix64(self):
        # The generator's first output for the seed 0.
        mixed = hashing._sum_of_mixes(torch.zeros(1, dtype=torch.int32), hashing._INCREMENT, [0])
        self.assertEqual(mixed % 2**64, 0xE220A8397B1DCDAF)

    def test_terms_add_up_for_any_split_and_chunk_size(self):
        values = torch.randn(5, 4, 7)
        expected = hashing.hash_term("w", values, values.shape, (0, 0, 0))
        for dim, chunk in itertools.product(range(3), (3, 20, 60)):
            offsets = [(0, 0, 0), tuple(3 if index == dim else 0 for index in range(3))]
            parts = zip(values.tensor_split([3], dim), offsets, strict=True)
            with patch.object(hashing, "_CPU_CHUNK", chunk):
                total = sum(hashing.hash_term("w", part, values.shape, at) for part, at in parts)
            self.assertEqual(total % 2**64, expected)

    def test_order_signs_and_names_change_the_hash(self):
        cases = list(itertools.product("ab", itertools.product([0.0, -0.0, 1.0, -1.0], repeat=3)))
        hashes = {hashing.hash_term(name, torch.tensor(values), (3,), (0,)) for name, values in cases}
        self.assertEqual(len(hashes), len(cases))
