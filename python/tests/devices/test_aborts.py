"""Tests that a group follows the rules of both NCCL backends. Its ranks are threads, and rank 1 is usually silent."""

import os
import threading
import unittest
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from device_case import GPU
from muster._reduction import nccl
from muster._reduction.group import Group, GroupError
from simulated_nccl import SimulatedNccl, SimulatedNccl2

TIMEOUT_S = 20
# The time for which a test watches for an abort that must not happen.
WATCH_S = 0.3


class Gate:
    """A function that blocks until the gate is opened."""

    def __init__(self):
        self.reached = threading.Event()
        self.opened = threading.Event()

    def __call__(self):
        self.reached.set()
        self.opened.wait()


def backend_of(group):
    return group._backend._backend


def transfer(group):
    group.exchange(*(torch.zeros(2, device=GPU).split(1) for _ in range(2)))
    group.synchronize()


class AbortTest(unittest.TestCase):
    backend_type = SimulatedNccl

    def setUp(self):
        self.patch(mock.patch.object(dist, "ProcessGroupNCCL", self.backend_type))
        self.patch(mock.patch.object(dist, "ProcessGroupNCCL2", SimulatedNccl2, create=True))
        self.patch(mock.patch.dict(os.environ))
        self.pool = ThreadPoolExecutor(4)
        self.gate = Gate()
        self.stores = []
        self.addCleanup(self.pool.shutdown)
        self.addCleanup(nccl.wait_for_aborts)

    def tearDown(self):
        self.gate.opened.set()

    def patch(self, patcher):
        patcher.start()
        self.addCleanup(patcher.stop)

    def start_connecting(self):
        self.stores.append(store := dist.TCPStore("127.0.0.1", 0, is_master=True))
        groups = [Group(GPU, generation=1, rank=rank, size=2) for rank in range(2)]
        self.peer = groups[1]
        for group in groups:
            self.addCleanup(group.abort)
        return groups[0], [self.pool.submit(group.connect, f"127.0.0.1:{store.port}", "127.0.0.1") for group in groups]

    def connect(self):
        group, attempts = self.start_connecting()
        for attempt in attempts:
            attempt.result(TIMEOUT_S)
        return group, backend_of(group)

    def abort_at_gate(self, group):
        self.assertTrue(self.gate.reached.wait(TIMEOUT_S))
        self.pool.submit(group.abort).result(TIMEOUT_S)

    def assert_abort_waits_for_gate(self, backend):
        self.assertFalse(backend._is_aborted.wait(WATCH_S))
        self.gate.opened.set()
        self.assertTrue(backend._is_aborted.wait(TIMEOUT_S))
        self.assertEqual(backend.violations, [])

    def test_exchange_of_a_dtype_other_than_the_default(self) -> None:
        group, backend = self.connect()
        sent = torch.tensor([1, 2], dtype=torch.bfloat16).to(GPU)
        received = torch.zeros_like(sent)
        sending = self.pool.submit(self.peer.exchange, [], [sent])
        self.pool.submit(group.exchange, [None, received], []).result(TIMEOUT_S)
        sending.result(TIMEOUT_S)
        self.assertEqual(received.tolist(), [1, 2])
        self.assertEqual(backend.violations, [])

    def test_abort_waits_for_a_call(self):
        group, backend = self.connect()
        backend.enqueue = self.gate
        operation = self.pool.submit(transfer, group)
        self.abort_at_gate(group)
        self.assert_abort_waits_for_gate(backend)
        self.assertRaises(GroupError, operation.result, TIMEOUT_S)

    def test_stuck_call_is_interrupted_as_a_last_resort(self):
        self.patch(mock.patch.object(nccl, "_CALL_TIMEOUT_S", 0))
        group, backend = self.connect()
        backend.enqueue = self.gate
        self.pool.submit(transfer, group)
        with mock.patch("builtins.print"):
            self.abort_at_gate(group)
            self.assertTrue(backend._is_aborted.wait(TIMEOUT_S))
        self.assertEqual(backend.violations, ["abort during another call"])

    def test_connecting_call_is_abandoned_and_aborted_when_it_returns(self):
        def enqueue(backend):
            if backend._gloo.rank() == 0:
                self.gate()

        self.patch(mock.patch.object(nccl, "_CALL_TIMEOUT_S", 0))
        self.patch(mock.patch.object(SimulatedNccl, "enqueue", enqueue))
        group, attempts = self.start_connecting()
        self.abort_at_gate(group)
        self.assertRaises(GroupError, attempts[0].result, TIMEOUT_S)
        self.assert_abort_waits_for_gate(backend_of(group))

    def test_operations_beyond_the_limit_wait_outside_nccl(self):
        group, backend = self.connect()
        self.patch(mock.patch.object(nccl, "_record_event", return_value=SimpleNamespace(synchronize=self.gate)))
        backend._end_coalescing = mock.Mock()
        operations = self.pool.submit(lambda: [transfer(group) for _ in range(100)])
        self.patch(mock.patch.object(nccl, "_CALL_TIMEOUT_S", 2 * TIMEOUT_S))
        self.abort_at_gate(group)
        self.assertTrue(backend._is_aborted.wait(TIMEOUT_S))
        self.gate.opened.set()
        self.assertRaises(GroupError, operations.result, TIMEOUT_S)
        self.assertEqual(backend._end_coalescing.call_count, nccl._MAX_IN_FLIGHT)

    def test_slow_abort_blocks_neither_the_program_nor_the_next_group(self):
        self.patch(mock.patch.object(nccl, "_FREE_TIMEOUT_S", 0))
        group, backend = self.connect()
        backend.free = self.gate
        operation = self.pool.submit(transfer, group)
        self.pool.submit(group.abort).result(TIMEOUT_S)
        self.abort_at_gate(group)
        self.assertRaises(GroupError, operation.result, TIMEOUT_S)
        self.connect()
        self.assertEqual(backend.violations, [])

    def test_aborted_communicator_does_not_keep_its_group(self):
        self.patch(mock.patch.object(dist, "ProcessGroupNCCL"))
        self.patch(mock.patch.object(nccl, "_POLL_INTERVAL_S", TIMEOUT_S))
        group = Group(GPU, generation=1, rank=0, size=2)
        group.machines = ["127.0.0.1"] * 2
        communicator = group._create_backend(store=None, host="127.0.0.1")
        reference = weakref.ref(group)
        del group
        communicator.abort()
        communicator._thread.join(TIMEOUT_S)
        self.assertIsNone(reference())

    def test_network_error_ends_the_operation_and_names_the_rank(self):
        group, backend = self.connect()
        backend.is_link_broken = True
        with self.assertLogs("muster"), self.assertRaisesRegex(GroupError, "NCCL reported COMM_ERROR on rank 0"):
            self.pool.submit(transfer, group).result(TIMEOUT_S)
        self.assertEqual(backend.violations, [])


class Nccl2AbortTest(AbortTest):
    backend_type = SimulatedNccl2
