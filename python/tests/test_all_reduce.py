"""Compares the all-reduce with the plain tree sum, with threads as ranks."""

import gc
import os
import random
import unittest
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import product
from queue import SimpleQueue
from unittest import mock

import torch
from muster._host.tree import children
from muster._reduction import all_reduce
from muster._reduction.all_reduce import AllReduce, Term, create_summary
from muster._reduction.compact_area import CompactArea
from muster._reduction.gradient_area import GradientArea
from muster._reduction.group import Group, GroupError
from muster._reduction.lazy_area import LazyArea
from muster._reduction.overlap import ReadyBuckets, checksum
from muster._reduction.schedule import plan_additions, plan_stages
from muster._reduction.worker import Worker
from muster._tensors.checksum import VectorChecksum

NUM_SEEDS = int(os.environ.get("REDUCE_SEEDS", "30"))
MAX_RANKS = 9
# This gives two full buckets, a shorter one, and one with fewer elements than most groups have ranks.
BUCKET_SIZE = 16
NUM_GRADIENTS = 43
LENGTH = 45
CPU = torch.device("cpu")


class QueueGroup(Group):
    """As in NCCL, the transfers between two ranks must match in their order, size and dtype."""

    def __init__(self, rank, machines, queues):
        super().__init__(CPU, generation=0, rank=rank, size=len(machines))
        self.machines = machines
        self.bytes_sent = 0
        self.peers = set()
        self._queues = queues

    def exchange(self, outputs, inputs):
        for peer, values in self._by_peer(inputs).items():
            assert values.is_contiguous()
            self.bytes_sent += values.numel() * values.element_size()
            self.peers.add(peer)
            self._queues[self.rank][peer].put(values.clone())
        for peer, output in self._by_peer(outputs).items():
            values = self._queues[peer][self.rank].get(timeout=60)
            assert output.is_contiguous() and (values.shape, values.dtype) == (output.shape, output.dtype)
            output.copy_(values)


class AbortedGroup(QueueGroup):
    """As in NCCL, an operation that is aborted while it waits ends without an error, and later ones still send."""

    def exchange(self, outputs, inputs):
        for peer in self._by_peer(inputs):
            self._queues[self.rank][peer].put("signal")
        for peer in self._by_peer(outputs):
            if self._queues[peer][self.rank].get(timeout=60) != "signal":
                self.abort()

    def release_peers(self):
        """Abort those that wait for a message which this rank has not sent."""
        for queue in self._queues[self.rank]:
            queue.put("abort")


def area(values):
    return GradientArea([("weight", torch.empty(NUM_GRADIENTS))], [], values.clone())


def tree_sum(rows):
    """Add neighbors until one row is left."""
    while len(rows) > 1:
        rows = [rows[at] + rows[at + 1] if at + 1 < len(rows) else rows[at] for at in range(0, len(rows), 2)]
    return rows[0]


def random_holdings(rng, num_shards, num_ranks):
    """Return uneven holdings, which may be empty or scattered, as they are after a failure."""
    owners = rng.choices(range(num_ranks), k=num_shards)
    if rng.random() < 0.6:
        owners.sort()
    holdings = [[] for _ in range(num_ranks)]
    nodes = [(0, num_shards)]
    while nodes:
        start, end = node = nodes.pop(rng.randrange(len(nodes)))
        if len(set(owners[start:end])) == 1:
            holdings[owners[start]].append(node)
        else:
            nodes += children(node)
    return holdings


def random_term(rng, shards, node):
    """Return a node's sum, either complete or with the scaling and additions that an overlap leaves pending."""
    addends = []
    while node[1] - node[0] > 1 and rng.random() < 0.5:
        left, node = children(node)
        addends.insert(0, area(tree_sum(shards[slice(*left)])))
    term = Term(area(tree_sum(shards[slice(*node)])), rng.choice([1, 0.5]), addends)
    term.vector.gradients.div_(term.factor)
    return term


class AllReduceTest(unittest.TestCase):
    @mock.patch.object(all_reduce, "_BUCKET_SIZE", BUCKET_SIZE)
    def test_mean_is_bitwise_identical_for_any_placement(self):
        workers = [Worker(torch.device("cpu")) for _ in range(MAX_RANKS)]
        results = [area(torch.empty(LENGTH)) for _ in workers]
        for seed in range(NUM_SEEDS):
            rng = random.Random(seed)
            torch.manual_seed(seed)
            machines = rng.choices("abcd"[: rng.randint(1, 4)], k=rng.randint(1, MAX_RANKS))
            if rng.random() < 0.5:
                machines.sort()
            queues = [[SimpleQueue() for _ in machines] for _ in machines]
            groups = [QueueGroup(rank, machines, queues) for rank in range(len(machines))]
            num_shards = rng.choice([len(groups), rng.randint(1, 33)])
            first, second = (random_holdings(rng, num_shards, len(groups)) for _ in range(2))
            if num_shards == len(groups):
                second = [[(shard, shard + 1)] for shard in range(num_shards)]
            # The last step reuses the buffers of the one before.
            for holdings in (first, second, second):
                shards = torch.randn(num_shards, LENGTH) * torch.randn(num_shards, LENGTH).exp()
                # Padding a tree level with zeros would change this sign.
                shards[:, 0] = -0.0
                terms = [[random_term(rng, shards, node) for node in nodes] for nodes in holdings]
                attempts = [
                    AllReduce(group, worker, holdings, own, result, create_summary(NUM_GRADIENTS, CPU))
                    for group, worker, own, result in zip(groups, workers, terms, results, strict=False)
                ]
                with self.subTest(seed=seed, machines=machines, holdings=holdings):
                    self.assert_mean(attempts, terms, tree_sum(shards) / torch.tensor(float(num_shards)))

    @mock.patch.object(all_reduce, "_BUCKET_SIZE", BUCKET_SIZE)
    @mock.patch.object(all_reduce, "_VOTE_INTERVAL", 2)
    def test_first_sums_travel_ahead_until_a_rank_objects_in_a_vote(self):
        workers = [Worker(CPU) for _ in range(MAX_RANKS)]
        num_sent_ahead = 0
        for seed in range(NUM_SEEDS):
            rng = random.Random(seed)
            torch.manual_seed(seed)
            size = rng.randint(2, MAX_RANKS)
            machines = rng.choice([["a"] * size, list(map(str, range(size))), rng.choices("ab", k=size)])
            queues = [[SimpleQueue() for _ in machines] for _ in machines]
            groups = [QueueGroup(rank, machines, queues) for rank in range(size)]
            num_shards = rng.randint(size, 33)
            holdings = random_holdings(rng, num_shards, size)
            traffic = []
            # The second all-reduce has no vote.
            for objector in (None, 0, rng.randrange(size)):
                shards = torch.randn(num_shards, LENGTH) * torch.randn(num_shards, LENGTH).exp()
                terms = [[random_term(rng, shards, node) for node in nodes] for nodes in holdings]
                attempts = []
                for group, worker, own in zip(groups, workers, terms, strict=False):
                    summary = create_summary(NUM_GRADIENTS, CPU)
                    attempts.append(AllReduce(group, worker, holdings, own, area(torch.empty(LENGTH)), summary))
                    group.bytes_sent = 0
                # The last sums are not computed yet.
                unfinished = [own[-1].vector.flat for own in terms if own]
                for values in unfinished:
                    values.neg_()
                for attempt in attempts:
                    attempt.send_ahead(is_in_favor=attempt.group.rank != objector)
                for worker in workers:
                    worker.join()
                for values in unfinished:
                    values.neg_()
                early_bytes = sum(group.bytes_sent for group in groups)
                with self.subTest(seed=seed, machines=machines, holdings=holdings, objector=objector):
                    self.assert_mean(attempts, terms, tree_sum(shards) / torch.tensor(float(num_shards)))
                traffic.append((early_bytes, sum(group.bytes_sent for group in groups)))
            (early_bytes, total_bytes), (bytes_without_vote, _), (vote_bytes, usual_bytes) = traffic
            self.assertEqual(bytes_without_vote, early_bytes - vote_bytes)
            self.assertEqual(total_bytes, usual_bytes)
            self.assertLessEqual(vote_bytes, 4 * size * size)
            num_sent_ahead += early_bytes > vote_bytes
        self.assertGreater(num_sent_ahead, NUM_SEEDS // 3)

    def assert_mean(self, attempts, terms, mean):
        inputs = [held.flat for own in terms for term in own for held in [term.vector, *term.addends]]
        before = torch.cat(inputs)
        with ThreadPoolExecutor(len(attempts)) as pool:
            list(pool.map(AllReduce.join, attempts))
        for attempt in attempts:
            self.assertEqual(attempt.result.flat.view(torch.int32).tolist(), mean.view(torch.int32).tolist())
            self.assertEqual(attempt._summary.norms[2], torch.linalg.vector_norm(mean[:BUCKET_SIZE]))
        self.assertTrue(torch.equal(torch.cat(inputs), before), "another group could not repeat the all-reduce")

    def test_failed_task_is_freed_without_the_garbage_collector(self):
        gc.disable()
        self.addCleanup(gc.enable)
        worker = Worker(torch.device("cpu"))
        buffer = torch.zeros(2)
        reference = weakref.ref(buffer)
        worker.submit(partial(lambda values: values[2], buffer))
        del buffer
        # `assertRaises` would clear the frames of the traceback.
        with suppress(IndexError):
            worker.join(Group(torch.device("cpu"), generation=0, rank=0, size=1))
            self.fail("the error was lost")
        self.assertIsNone(reference())

    def test_checksum_notices_single_bits_signs_and_order(self):
        for dtype, offset, length in product([torch.float32, torch.bfloat16], [0, 1], [2, 8 * 1021, 20_002]):
            # The sum is zero, and half of the signs are set.
            half = torch.arange(1, 1 + length // 2)
            values = torch.cat([torch.zeros(offset), torch.stack([half, -half], 1).flatten()]).to(dtype)[offset:]
            checksums = [checksum([values]), checksum([values.neg_()]), checksum([values.mul_(2)])]
            checksums.append(checksum([values.copy_(values.flip(0))]))
            for index in (0, length // 2, -1):
                values.view(torch.uint8)[index] ^= 1
                checksums.append(checksum([values]))
            self.assertEqual(len({bytes(each.numpy()) for each in checksums}), len(checksums))

    def test_checksum_does_not_depend_on_the_address(self):
        for dtype, length in product([torch.float32, torch.bfloat16], [0, 1, 3, 8 * 1021 + 1]):
            values = torch.randn(length, dtype=dtype)
            moved = [torch.cat([torch.zeros(offset, dtype=dtype), values])[offset:] for offset in range(4)]
            self.assertEqual([checksum([each]).tolist() for each in moved], [checksum([values]).tolist()] * 4)

    def test_no_rank_confirms_what_an_aborted_rank_has_sent(self):
        machines = "aabb"
        for aborted in range(len(machines)):
            queues = [[SimpleQueue() for _ in machines] for _ in machines]
            groups = [AbortedGroup(rank, machines, queues) for rank in range(len(machines))]
            groups[aborted].abort()

            def confirm(group):
                try:
                    group.confirm()
                finally:
                    group.release_peers()

            with ThreadPoolExecutor(len(groups)) as pool:
                errors = [outcome.exception() for outcome in [pool.submit(confirm, group) for group in groups]]
            self.assertEqual([type(error) for error in errors], [GroupError] * len(groups))

    def test_full_machines_send_one_sum_and_add_each_level_at_once(self):
        holdings = [[(rank, rank + 1)] for rank in range(256)]
        within, between = plan_stages(holdings, [str(rank // 8) for rank in range(256)], rank=11)
        self.assertEqual(list(within.targets), list(range(8, 16)))
        self.assertEqual(within.results, [(8, 16)])
        self.assertEqual(list(between.targets), list(range(3, 256, 8)))
        for stage, num_levels in [(within, 3), (between, 5)]:
            nodes = [node for (node,) in stage.sources.values()]
            self.assertEqual(len(plan_additions(nodes, stage.results)), num_levels)

    def test_short_vectors_are_gathered_over_the_links_of_the_schedule(self):
        for machines in ("a", "abc", "aaabbbccc", "abbcbcb"):
            queues = [[SimpleQueue() for _ in machines] for _ in machines]
            groups = [QueueGroup(rank, machines, queues) for rank in range(len(machines))]
            with ThreadPoolExecutor(len(groups)) as pool:
                gathered = list(pool.map(lambda group: group.all_gather(torch.tensor([group.rank, -1])), groups))
            for rows in gathered:
                self.assertEqual(rows.tolist(), [[rank, -1] for rank in range(len(machines))])
            if machines == "aaabbbccc":
                self.assertEqual(groups[4].peers, {3, 5, 1, 7})

    def test_buckets_grow_with_the_model_and_keep_its_dtypes_apart(self):
        def sizes_mib(*parameters):
            named = [("", torch.empty(mib << 18, dtype=dtype, device="meta")) for mib, dtype in parameters]
            buckets = all_reduce.split_into_buckets(LazyArea(named, [], CPU))
            return [(end - start) >> 18 for start, end, has_gradients in buckets if has_gradients]

        self.assertEqual(sizes_mib((40, torch.float32)), [8, 16, 16])
        self.assertEqual(sizes_mib((2048, torch.float32)), [64] * 32)
        self.assertEqual(sizes_mib((25_600, torch.bfloat16)), [256] * 100)
        mixed = sizes_mib((1000, torch.bfloat16), (1, torch.float32), (1047, torch.bfloat16))
        self.assertEqual(mixed, [16, *[64] * 16, 16, 32, *[64] * 15])

    def test_buckets_get_ready_in_order_once_their_expected_gradients_exist(self):
        # The buckets have the elements from 8, 4 and 0 on.
        ready = ReadyBuckets(sizes=[3, 0, 3, 1, 3], expected={0, 1, 2, 4}, bucket_starts=[8, 4, 0])
        self.assertEqual([list(ready.on_gradient(index)) for index in (2, 4, 1, 0)], [[], [0, 1], [], [2]])


@mock.patch.object(all_reduce, "_BUCKET_SIZE", 4096)
class HalfPrecisionTest(unittest.TestCase):
    """Each rank has the gradient of one shard, in the dtypes of its parameters."""

    @classmethod
    def setUpClass(cls):
        cls.workers = [Worker(CPU) for _ in range(MAX_RANKS)]

    def reduce(self, dtypes, machines, has_master_weights, float32_rank=None):
        """Check the mean and its digest. Returns the bytes that rank 0 has sent per element, and the norms."""
        sizes = [9000, 70, 8500]
        named = [("", torch.empty(size, dtype=dtype)) for size, dtype in zip(sizes, dtypes, strict=True)]
        buffers = [torch.Size([3])]
        length = sum(sizes) + 4
        torch.manual_seed(0)
        queues = [[SimpleQueue() for _ in machines] for _ in machines]
        holdings = [[(rank, rank + 1)] for rank in range(len(machines))]
        shards = torch.zeros(len(machines), length)
        attempts = []
        for rank, shard in enumerate(shards):
            leaf = CompactArea(named, buffers) if has_master_weights else LazyArea(named, buffers, CPU)
            leaf.reset()
            leaf.store(
                [
                    (torch.randn(size) * torch.randn(size).exp()).to(it.dtype)
                    for size, (_, it) in zip(sizes, named, strict=True)
                ]
            )
            leaf.buffer_views[0].normal_()
            term = Term(leaf, factor=1 + rank / 7)
            leaf.copy_to(shard, start=0)
            shard[: sum(sizes)] *= term.factor
            if rank == float32_rank:
                term = Term(GradientArea(named, buffers, shard.clone()))
            result = LazyArea(named, buffers, CPU)
            if has_master_weights:
                result = GradientArea(named, buffers, torch.empty(length))
            group = QueueGroup(rank, machines, queues)
            summary = create_summary(sum(sizes), CPU)
            attempts.append(AllReduce(group, self.workers[rank], holdings, [term], result, summary))
        with ThreadPoolExecutor(len(attempts)) as pool:
            list(pool.map(AllReduce.join, attempts))
        norms = [attempt._summary.norms.tolist() for attempt in attempts]
        mean = tree_sum(shards) / torch.tensor(float(len(machines)))
        expected_digest = VectorChecksum(sum(sizes), CPU)(mean[: sum(sizes)])
        for attempt in attempts:
            pieces = attempt.result.pieces(0, length)
            for piece, expected in zip(pieces, mean.split(list(map(len, pieces))), strict=True):
                self.assertTrue(torch.equal(piece, expected.to(piece.dtype)))
            self.assertEqual(attempt._summary.digest.tolist(), expected_digest.tolist())
        self.assertEqual(norms, norms[:1] * len(norms))
        return attempts[0].group.bytes_sent / sum(sizes), norms[0]

    def test_results_are_those_of_float32_for_any_placement_and_dtypes(self):
        layouts = [[torch.bfloat16] * 3, [torch.bfloat16, torch.float32, torch.float16]]
        for dtypes, has_master_weights in product(layouts, [True, False]):
            with self.subTest(dtypes=dtypes, has_master_weights=has_master_weights):
                placements = ["aaaaa", "abcde", "aabbb", "ababc"]
                norms = [self.reduce(dtypes, machines, has_master_weights)[1] for machines in placements]
                norms.append(self.reduce(dtypes, "abcde", has_master_weights, float32_rank=3)[1])
                self.assertEqual(norms, norms[:1] * len(norms))
                for machines in ("a", "ab", "aabb"):
                    self.reduce(dtypes, machines, has_master_weights)

    @mock.patch.object(all_reduce, "_BUCKET_SIZE", 1024)
    def test_size_of_the_buckets_changes_neither_the_norms_nor_the_traffic(self):
        layouts = [[torch.bfloat16] * 3, [torch.bfloat16, torch.float32, torch.float16], [torch.float32] * 3]
        for dtypes, has_master_weights, machines in product(layouts, [True, False], ["a", "ab", "aabbb"]):
            outcomes = []
            for num_buckets in (32, 4, 1):
                with mock.patch.object(all_reduce, "_PREFERRED_NUM_BUCKETS", num_buckets):
                    outcomes.append(self.reduce(dtypes, machines, has_master_weights))
            (traffic, norms), *others = outcomes
            for other_traffic, other_norms in others:
                self.assertEqual(other_norms, norms)
                if machines == "ab":
                    # Slices are whole rows, so the smallest buckets are divided unevenly.
                    self.assertAlmostEqual(other_traffic, traffic, delta=1.01)

    def test_values_travel_in_16_bits_if_they_have_no_more(self):
        # Each of two ranks sends half of its gradient, and half of the mean.
        for has_master_weights, float32_rank, expected in [
            (True, None, 3),
            (False, None, 2),
            (False, 1, 3),
            (True, 1, 4),
        ]:
            found, _ = self.reduce([torch.bfloat16] * 3, "ab", has_master_weights, float32_rank)
            # A rounded mean is divided into whole rows of 1,024 elements.
            self.assertAlmostEqual(found, expected, delta=0.1)
