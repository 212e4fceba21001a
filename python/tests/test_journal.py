"""Tests the part of the training state that is saved by appending."""

import unittest

import torch
from muster._state.journal import Journal


def attached(memory):
    journal = Journal()
    journal.attach(memory)
    return journal


class JournalTest(unittest.TestCase):
    def test_appended_and_replaced_contents_give_equal_memory(self):
        memories = torch.zeros(2, 4)
        data = bytearray(b"ab")
        appending, replacing = map(attached, memories)
        appending.write(data)
        data += b"cd"
        replacing.write(bytearray(b"longer than abcd"))
        self.assertEqual(appending.write(data), replacing.write(bytearray(b"abcd")))
        self.assertEqual(*(memory.numpy().tobytes() for memory in memories))

    def test_restarted_process_continues_from_the_saved_position(self):
        memory = torch.zeros(4)
        first = attached(memory)
        data = bytearray(b"ab")
        mark = first.write(data)
        data += b"lost"
        first.write(data)
        restarted = attached(memory)
        data = restarted.read(mark)
        data += b"c"
        self.assertEqual(restarted.write(data), attached(torch.zeros(4)).write(bytearray(b"abc")))
        self.assertEqual(memory.numpy().tobytes(), b"abc".ljust(16, b"\0"))

    def test_only_new_bytes_are_copied(self):
        memory = torch.zeros(1)
        data = bytearray(b"ab")
        journal = attached(memory)
        journal.write(data)
        memory.zero_()
        data += b"c"
        journal.write(data)
        self.assertEqual(memory.numpy().tobytes(), b"\0\0c\0")
