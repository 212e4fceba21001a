"""Tests that prefetching returns the same samples as reading directly, and that readers exit with their parent."""

from __future__ import annotations

import logging
import os
import random
import select
import signal
import sys
import unittest
from multiprocessing import active_children, get_context
from typing import Any

import muster
import numpy as np
import torch
from muster._data.prefetch import Prefetcher
from muster._data.samples import Samples
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset


class Noise(Dataset[Tensor]):
    """Samples that draw from every global random number generator."""

    def __len__(self) -> int:
        return 24

    def __getitem__(self, number: int) -> Tensor:
        if number == 100:
            raise ValueError("missing image")
        if number == 101:
            os.kill(os.getpid(), signal.SIGSEGV)
        return torch.tensor([number, random.random(), np.random.rand(), torch.rand(()), torch.get_num_threads()])


def train(workers: int, kill_at: int = -1) -> list[Tensor]:
    """Train, and return every batch, a random number drawn after each, and the final weights."""
    torch.manual_seed(1)
    model = nn.Linear(5, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    run = muster.Run(model, optimizer, shards=3)
    seen = []
    for step in run.steps(Noise(), batch_size=9, epochs=2, workers=workers):
        for batch in step:
            seen += [batch, torch.rand(1)]
            model(batch).square().mean().backward()
        if run.step == kill_at:
            assert active_children(), "there is no reader to kill"
            for reader in active_children():
                os.kill(reader.pid or 0, signal.SIGKILL)
        optimizer.step()
    return [*seen, model.weight.detach()]


def exit_during_read(how: str) -> None:
    """Run a program that exits while a reader is blocked in the middle of a sample."""
    busy = get_context("fork").Semaphore(0)

    class Slow(Noise):
        def __getitem__(self, number: int) -> Tensor:
            if number != first:
                busy.release()
                signal.pause()
            return super().__getitem__(number)

    first = Samples(Noise(), batch_size=1, seed=0).indices(step=0, shard=0, num_shards=1)[0]
    model = nn.Linear(5, 1)
    run = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), shards=1, seed=0)
    for step in run.steps(Slow(), batch_size=1, epochs=1, workers=2):
        for _ in step:
            busy.acquire()
            if how == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            if how == "exit":
                sys.exit(3)
            sys.stderr = open(os.devnull, "w")  # noqa: SIM115
            raise ValueError("an error in the program")


class PrefetchTest(unittest.TestCase):
    def setUp(self) -> None:
        logging.getLogger("muster").setLevel(logging.ERROR)

    def assert_same(self, found: list[Tensor], expected: list[Tensor]) -> None:
        self.assertEqual(len(found), len(expected))
        for tensor, other in zip(found, expected, strict=True):
            self.assertTrue(torch.equal(tensor, other), (tensor, other))

    def test_results_are_identical_for_any_reader_count_and_after_kills(self) -> None:
        expected = train(0)
        self.assertEqual(len({float(batch[0, 1]) for batch in expected[:-1:2]}), 18, "each epoch must draw new values")
        self.assert_same(train(1), expected)
        self.assert_same(train(3, kill_at=2), expected)
        self.assertEqual(active_children(), [])

    def test_shard_may_span_several_epochs(self) -> None:
        orders = [torch.randperm(24, generator=torch.Generator().manual_seed(epoch)).tolist() for epoch in range(15)]
        expected = [(epoch, index) for epoch, order in enumerate(orders) for index in order]
        for batch_size in (2, 10, 48, 118):
            samples = Samples(Noise(), batch_size=batch_size, seed=0)
            shards = [samples.positions(step, shard, num_shards=2) for step in range(3) for shard in range(2)]
            self.assertEqual({len(shard) for shard in shards}, {batch_size // 2})
            self.assertEqual([position for shard in shards for position in shard], expected[: 3 * batch_size])

    def test_mispredicted_shards_are_read_correctly(self) -> None:
        samples = Samples(Noise(), batch_size=8, seed=0)
        readers = Prefetcher(samples, num_readers=2, num_shards=4, total_steps=20, sockets=[])
        self.addCleanup(readers.close)
        for key in [(0, 2), (0, 3), (1, 2), (1, 0), (5, 1), (5, 1), (5, 3), (3, 0), (3, 1), (4, 0), (4, 1), (19, 3)]:
            self.assertTrue(torch.equal(readers.read(*key), samples.read(*key, 4)), key)

    def test_next_shards_are_prefetched(self) -> None:
        read = get_context("fork").Semaphore(0)

        class Counted(Noise):
            def __getitem__(self, number: int) -> Tensor:
                read.release()
                return super().__getitem__(number)

        samples = Samples(Counted(), batch_size=8, seed=0)
        readers = Prefetcher(samples, num_readers=2, num_shards=4, total_steps=20, sockets=[])
        self.addCleanup(readers.close)
        readers.read(0, 0)
        for _ in range(2 + 3 * 2):
            self.assertTrue(read.acquire(timeout=30))

    def test_workers_is_an_alias_of_num_workers(self) -> None:
        def count_readers(*arguments: int, **options: Any) -> int:
            others = set(active_children())
            model = nn.Linear(5, 1)
            optimizer = torch.optim.SGD(model.parameters(), 0.01)
            readers = set()
            for step in muster.Run(model, optimizer, shards=2).steps(Noise(), 8, 1, *arguments, **options):
                for batch in step:
                    readers.update(active_children())
                    model(batch).mean().backward()
                optimizer.step()
            return len(readers - others)

        self.assertEqual(count_readers(num_workers=2), 2)
        self.assertEqual(count_readers(workers=2), 2)
        self.assertEqual(count_readers(2), 2)
        with self.assertRaisesRegex(TypeError, "pass only num_workers"):
            count_readers(num_workers=0, workers=0)

    def test_error_names_the_sample(self) -> None:
        model = nn.Linear(5, 1)
        cases = [(100, "cannot read sample 100 of Noise: ValueError: missing image", [0, 1]), (101, "signal 11", [1])]
        for number, error, worker_counts in cases:
            for workers in worker_counts:
                run = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), shards=1)
                with self.assertRaisesRegex(RuntimeError, error) as raised:
                    for step in run.steps(Subset(Noise(), [number]), batch_size=1, epochs=1, workers=workers):
                        next(iter(step))
                self.assertRegex(str(raised.exception), "sample")

    def test_readers_exit_however_the_program_exits(self) -> None:
        for how, exit_code in (("error", 1), ("exit", 3), ("kill", -signal.SIGKILL)):
            read_end, write_end = os.pipe()
            program = get_context("fork").Process(target=exit_during_read, args=(how,))
            program.start()
            os.close(write_end)
            # The readers inherit the write end and never write to it, so EOF means that all have
            # exited.
            self.assertTrue(select.select([read_end], [], [], 60)[0], f"a reader outlived its program: {how}")
            self.assertEqual(os.read(read_end, 1), b"")
            os.close(read_end)
            program.join()
            self.assertEqual(program.exitcode, exit_code)
