"""Tests of the parts of a member that need no other process: its sums, copies and seeds."""

import os
import unittest
from unittest import mock

import muster
import torch
from launch_plans import planned
from muster._checks.warnings import Warnings
from muster._groups import host_copy
from muster._groups.shadows import PauseMeter
from muster._groups.slices import Slices
from muster._groups.stage_seeds import StageSeeds
from muster._groups.sums import PartialSums
from muster._tensors.memory import create_file
from torch.distributed.tensor import _random
from torch.utils.data import DataLoader

CPU = torch.device("cpu")


class SumsTest(unittest.TestCase):
    def test_empty_shards_give_the_bits_of_zeros(self):
        def mean(empty, full_shards):
            sums = PartialSums(5, [torch.Size([2])], CPU)
            for shard in range(5):
                sums.add((shard, shard + 1), [torch.tensor([-0.0, 0.3])] if shard in full_shards else empty())
            return sums.by_node[sums.root][0].numpy().tobytes()

        for full_shards in ([], [0], [4], [1, 2]):
            self.assertEqual(mean(lambda: None, full_shards), mean(lambda: [torch.zeros(2)], full_shards))


class SlicesTest(unittest.TestCase):
    def shards_with_samples(self, batch_size, recorded_seed, batch_sampler=None):
        run = muster.Run(torch.nn.Linear(1, 1))
        run.steps(DataLoader(torch.ones(64, 1), batch_size, batch_sampler=batch_sampler), epochs=1)
        source = run._schedule.phases[0].source
        with planned(kind="run", socket="rank", seed=recorded_seed):
            slices = Slices(source, num_shards=8, num_slices=32, is_trainer=False)
        source.seek(0, None)
        self.assertEqual([row for number in range(32) for row in slices.rows(number)], list(range(batch_size)))
        return sorted({number // 4 for number in range(32) if slices.read(number).micro_batches})

    def test_small_batch_fills_whole_shards(self):
        self.assertEqual(self.shards_with_samples(4, "script"), [0])
        self.assertEqual(self.shards_with_samples(7, "script"), [0, 4])
        self.assertEqual(self.shards_with_samples(64, "script"), list(range(8)))

    def test_batches_of_varying_size_keep_all_shards(self):
        self.assertEqual(self.shards_with_samples(1, "script", batch_sampler=[[0], list(range(1, 64))]), [7])

    def test_job_of_an_earlier_release_keeps_its_split(self):
        self.assertEqual(self.shards_with_samples(4, "0"), [1, 3, 5, 7])


class HostCopyTest(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(host_copy, "_PIECE_BYTES", 16))
        self.tensors = [torch.randn(300), torch.empty(0), torch.randn(3, 5).T, torch.tensor(True), torch.ones(7).half()]
        self.target = torch.zeros(host_copy.total_bytes(self.tensors), dtype=torch.uint8)

    def test_copy_in_pieces_has_all_bytes(self):
        self.assertTrue(host_copy.ConcurrentCopy(self.tensors, self.target).run())
        self.assertEqual(self.target.numpy().tobytes(), b"".join(each.numpy().tobytes() for each in self.tensors))

    def test_change_that_is_undone_during_the_copy_is_detected(self):
        copy = host_copy.ConcurrentCopy(self.tensors, self.target)
        original = self.tensors[0].clone()
        self.tensors[0].data[0] += 1
        with mock.patch.object(host_copy, "_queue_copy", lambda *_: self.tensors[0].data.copy_(original)):
            self.assertFalse(copy.run())

    def test_file_stays_mapped_until_its_path_leads_to_another(self):
        files = host_copy.MappedFiles(CPU)
        first, second = (self.enterContext(open(create_file(0), "rb")) for _ in range(2))
        path = f"/proc/self/fd/{first.fileno()}"
        mapped = files.open(path, 100).fill_(1)
        self.assertEqual(files.open(path, 120).data_ptr(), mapped.data_ptr())
        self.assertEqual(len(files.open(path, 1 << 20)), 1 << 20)
        os.dup2(second.fileno(), first.fileno())
        files.open(path, 100).fill_(2)
        self.assertEqual((second.read(1), mapped[0].item()), (b"\2", 1))


class PauseMeterTest(unittest.TestCase):
    def topics_after(self, pause_s):
        warnings = Warnings()
        with mock.patch("time.monotonic", return_value=0.0) as clock:
            meter = PauseMeter(warnings, shadow_bytes=1 << 30)
            for _ in range(10):
                meter.on_command("compute")
                clock.return_value += 1
                meter.pause()
                clock.return_value += pause_s
                for name in ("reduce", "save_mean", "update"):
                    meter.on_command(name)
        return warnings.topics

    def test_pause_of_more_than_a_tenth_names_the_alternatives(self):
        self.assertEqual(self.topics_after(0.1), set())
        with self.assertLogs("muster") as logs:
            self.topics_after(0.2)
        self.assertRegex(logs.output[0], "0.20 s .* of 1.20 s.*second replica group.*--no-shadows")


class SeedsTest(unittest.TestCase):
    def test_separate_generator_of_dtensors_gets_each_seed(self):
        # This is the tracker of PyTorch 2.8.
        tracker = mock.Mock(spec=["rng_states", "set_seed"])
        seeds = StageSeeds()
        with mock.patch.object(_random, "_rng_tracker", tracker):
            torch.manual_seed(7)
            seeds.reset()
        tracker.set_seed.assert_called_once_with("parallel-rng", 7)
