"""Tests of the checksum of gradients, and of the digests and audits that use it."""

import unittest
from unittest import mock

import torch
from audit_case import DEVICE, AuditCase
from muster._tensors.checksum import MatrixChecksum, VectorChecksum, to_integer


def checksum(vector, is_strict=False):
    return to_integer(VectorChecksum(len(vector), vector.device, is_strict)(vector).tolist())


def rows_checksum(matrix, start, end):
    rows = matrix[start:end]
    return to_integer(MatrixChecksum([rows.shape], [(7 << 30, start)], rows.device)([rows]).tolist())


class ChecksumTest(unittest.TestCase):
    def test_vector_has_the_checksum_that_the_rank_computes(self):
        self.assertEqual(checksum(torch.arange(2055.0) - 99), 0xC626F69F7C1DD3E2)

    def test_flipped_signs_do_not_cancel_in_an_audit(self):
        flipped = torch.tensor([1.0, -1.0, 1.0, -1.0])
        self.assertNotEqual(checksum(flipped, is_strict=True), checksum(flipped.abs(), is_strict=True))

    def test_buckets_and_blocks_do_not_change_the_checksum(self):
        for length in 5, 7 * 1024, 9 * 1024 + 5:
            vector = torch.randn(length)
            arrived = torch.zeros(length)
            expected = checksum(vector)
            with mock.patch.multiple("muster._tensors.checksum", _PART_HEIGHT=3, _CPU_BLOCK_WORDS=1024):
                in_parts = VectorChecksum(length, vector.device)
                for start in reversed(range(0, length, 1000)):
                    arrived[start:] = vector[start:]
                    in_parts.read_range(arrived, start, start + 1000)
                self.assertEqual(to_integer(in_parts.finish().tolist()), expected)
                self.assertEqual(checksum(vector), expected)
                in_parts.clear()
                for start in range(0, length, 3 * 1024):
                    in_parts.read(vector[start : start + 3 * 1024].clone(), start)
                self.assertEqual(to_integer(in_parts.finish().tolist()), expected)

    def test_wide_matrices_have_the_same_checksum_without_stored_columns(self):
        matrices = [torch.randn(shape) for shape in [(2, 46), (3, 4), (0, 20), (3, 15)]]
        layout = [each.shape for each in matrices], [(number << 30, 5) for number in range(4)], torch.device("cpu")
        for is_strict in False, True:
            expected = MatrixChecksum(*layout, is_strict)(matrices).tolist()
            with mock.patch.multiple("muster._tensors.checksum", _MAX_STORED_WIDTH=4, _BLOCK_WIDTH=10):
                in_blocks = MatrixChecksum(*layout, is_strict)
                self.assertEqual([in_blocks(matrices).tolist() for _ in range(2)], [expected] * 2)

    def test_terms_of_rows_add_up_and_every_bit_counts(self):
        for width in 1, 3, 4:
            # The matrix is not aligned to a word.
            matrix = torch.randn(3 * width + 1)[1:].view(3, width)
            whole = rows_checksum(matrix, 0, 3)
            for cut in range(4):
                self.assertEqual((rows_checksum(matrix, 0, cut) + rows_checksum(matrix, cut, 3)) % 2**64, whole)
            for bit in range(32 * matrix.numel()):
                flipped = matrix.clone()
                flipped.view(-1).view(torch.uint8)[bit // 8] ^= 1 << bit % 8
                self.assertNotEqual(rows_checksum(flipped, 0, 3), whole)


class AuditTest(AuditCase):
    def test_corrupting_rank_is_excluded_and_the_digests_equal_those_of_one_rank(self):
        self.assert_excluded(2, DEVICE, faults=["4 1 0 once"])
