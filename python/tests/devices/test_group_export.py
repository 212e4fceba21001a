"""Tests that a member of a replica group does not run ahead of the export's writer."""

import unittest
from unittest import mock

import torch
from device_case import GPU
from muster._groups import export
from muster._groups.layout import Layout


class GroupExportTest(unittest.TestCase):
    def test_member_waits_for_each_queued_send(self) -> None:
        weights = {"weight": torch.ones(3, 4)}
        layout = Layout(weights)
        *_, owners = layout.tensors["weight"]
        owners[1] = owners.pop(0)
        layout.position = 1
        calls = mock.Mock()
        with (
            mock.patch.object(export, "_PIECE_BYTES", weights["weight"][0].nbytes),
            mock.patch.object(export, "_transport_device", return_value=GPU.type),
            mock.patch.object(torch.distributed, "send", calls.send),
            mock.patch.object(torch.cuda.Stream, "synchronize", calls.synchronize),
        ):
            list(export._gather(layout, "weight", weights))
        self.assertEqual([name for name, _, _ in calls.mock_calls], ["send", "synchronize"] * 3)
