"""Tests of how batches get from a reader process to the training thread."""

import os
import socket
import threading
import unittest
from contextlib import closing
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from muster._data.prefetch import Prefetcher
from muster._data.preview import SingleCall

LARGE = 1 << 18


def transfer(batch, **options):
    reader = SingleCall(lambda: batch)
    with closing(Prefetcher(reader, num_readers=1, num_shards=1, total_steps=1, sockets=[], **options)) as prefetcher:
        return prefetcher.read(step=0, shard=0)


def mapping_at(address):
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, end = (int(bound, 16) for bound in line.split()[0].split("-"))
        if start <= address < end:
            return line
    return ""


def mock_gpu():
    return mock.patch.multiple(
        torch.cuda, is_initialized=lambda: True, current_device=lambda: 0, set_device=mock.DEFAULT
    )


class Custom:
    def __init__(self, images):
        self.images = images

    def __setstate__(self, state):
        vars(self).update(state, thread=threading.current_thread())


class TransferTest(unittest.TestCase):
    def test_tensors_keep_their_values_and_layout(self):
        images = torch.rand(2, 3, 128, 128)
        tensors = [torch.ones(LARGE + 1, dtype=torch.bool), images, images.to(memory_format=torch.channels_last)]
        tensors += [images[1, :, 1::2], images.bfloat16(), torch.tensor(3), torch.empty(0, 2), torch.ones(1).expand(5)]
        tensors += [torch.ones(2, requires_grad=True), torch.tensor([1j])]
        for found, expected in zip(transfer(tensors), tensors, strict=True):
            torch.testing.assert_close(found, expected, rtol=0, atol=0, check_stride=True)
            self.assertEqual(found.data_ptr() % 64, expected.data_ptr() % 64)
            self.assertEqual(found.requires_grad, expected.requires_grad)

    def test_arrays_keep_their_values_and_are_writable(self):
        large = np.arange(LARGE).reshape(4, -1)
        arrays = [large, large.T, np.array(["a", None])]
        for found, expected in zip(transfer(arrays), arrays, strict=True):
            np.testing.assert_array_equal(found, expected)
            self.assertTrue(found.flags.writeable)

    def test_arrays_are_not_pinned(self):
        with mock_gpu():
            array = transfer(np.ones(LARGE), pin_memory=True)
        self.assertIn("/memfd:muster", mapping_at(array.ctypes.data))

    def test_large_tensors_use_an_unnamed_file_that_is_freed_with_them(self):
        images, labels = transfer((torch.ones(LARGE), torch.ones(4)))
        address = images.data_ptr()
        self.assertIn("/memfd:muster (deleted)", mapping_at(address))
        inode = int(mapping_at(address).split()[4])
        files = [path for path in Path("/proc/self/fd").iterdir() if "memfd" in os.path.realpath(path)]
        self.assertNotIn(inode, [path.stat().st_ino for path in files])
        del images
        self.assertNotIn("memfd", mapping_at(address))
        self.assertEqual(labels.sum(), 4)

    def test_training_thread_only_runs_custom_classes(self):
        readers = set()
        pinners = []
        empty = torch.empty
        recv = socket.socket.recv

        def allocate(*args, pin_memory, **options):
            pinners.append((threading.current_thread().name, pin_memory))
            return empty(*args, **options)

        def read(*args):
            readers.add(threading.current_thread().name)
            return recv(*args)

        with mock_gpu(), mock.patch("torch.empty", allocate), mock.patch("socket.socket.recv", read):
            batch, _ = transfer((Custom(torch.ones(LARGE)), torch.ones(4)), pin_memory=True)
        self.assertEqual(readers, {"muster-prefetch"})
        self.assertEqual(pinners, [("muster-prefetch", True)] * 2)
        self.assertEqual((batch.thread, batch.images.sum()), (threading.current_thread(), LARGE))
