"""Tests of the stand-in's NCCL: its memory, its aborts and its counters."""

import pytest
from device_case import lines
from gpu_case import GpuCase
from gpu_standin.nccl_memory import Communicator
from raw_nccl import run_ranks

UNHANDLED_CUDA_ERROR = 1

PYTORCH_SCRIPT = """
    import torch.distributed as dist
    rank = int(os.environ["RANK"])
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    os.environ["NCCL_HOSTID"] = str(rank // 2)
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    options.config.blocking = 0
    options.config.max_ctas = 4
    dist.init_process_group("nccl", pg_options=options, device_id=device)
    sent = torch.full([1], rank, device=device)
    received = torch.zeros(4, dtype=torch.int64, device=device)
    free_bytes = torch.cuda.mem_get_info()[0]
    dist.all_gather_into_tensor(received[:3], sent)
    if rank < 2:
        transfers = [dist.P2POp(dist.isend, sent, 1 - rank), dist.P2POp(dist.irecv, received[3:], 1 - rank)]
        for work in dist.batch_isend_irecv(transfers):
            work.wait()
    used_bytes = free_bytes - torch.cuda.mem_get_info()[0]
    report("result", rank=rank, received=received.tolist(), used_mib=used_bytes >> 20)
    dist.destroy_process_group()
"""

SCALED_SCRIPT = """
    import torch.distributed as dist
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    # The product is 257 or 514. The former is not a bfloat16.
    left = torch.tensor([[256, 1]], dtype=torch.bfloat16, device="cuda") * (rank + 1)
    right = torch.ones(2, 2, dtype=torch.bfloat16, device="cuda")
    total = torch.empty(1, 2, device="cuda")
    torch.mm(left, right, out_dtype=torch.float32, out=total)
    torch.addmm(total, left, right, out_dtype=torch.float32, out=total)
    part = torch.empty(1, device="cuda")
    dist.reduce_scatter_tensor(part, total[0], op=dist._make_nccl_premul_sum(0.25))
    dist.all_reduce(total, op=dist._make_nccl_premul_sum(2.0))
    report("result", part=part.item(), total=total.tolist())
    dist.destroy_process_group()
"""


def test_buffers_are_allocated_at_their_first_use_and_freed_at_the_end():
    source = """
        total = free_mib()
        world = Communicator()
        report(total - free_mib())
        for _ in range(2):
            world.transfer(sends=[(1, value(1))]) if rank == 0 else world.transfer(receives=[(0, value(0))])
            report(total - free_mib())
        world.swap(1 - rank)
        report(total - free_mib())
        world.all_reduce(value(1))
        report(total - free_mib())
        world.synchronize()
        world.abort() if rank == 0 else cuda.ncclCommDestroy(world.handle)
        report(total - free_mib())
    """
    assert run_ranks(source) == [[0, 64, 64, 384, 384 + 288, 0], [0, 320, 320, 384, 384 + 288, 0]]


@pytest.mark.parametrize(
    ("hosts", "limits"),
    [
        ("aaa", {}),
        ("aaa", {"max_ctas": 6}),
        ("aabc", {}),
        ("aabc", {"max_ctas": 2}),
        ("aabc", {"channels_per_net_peer": 8}),
        ("aabbbbbbb", {"max_ctas": 4}),
        ("aabbbbbbb", {"max_ctas": 4, "max_p2p_peers": 8}),
    ],
)
def test_communicators_take_the_calculated_memory(hosts, limits):
    source = f"""
        world = Communicator()
        world.swap(*range({len(hosts)}))
        report(gpu_standin.counters()["nccl_buffer_bytes"])
        world.all_reduce(value(1))
        report(gpu_standin.counters()["nccl_buffer_bytes"])
        world.synchronize()
    """
    names = {
        "max_ctas": "NCCL_MAX_CTAS",
        "channels_per_net_peer": "NCCL_NCHANNELS_PER_NET_PEER",
        "max_p2p_peers": "NCCL_P2P_MAX_PEERS",
    }
    variables = {names[name]: str(limit) for name, limit in limits.items()}
    model = Communicator(num_ranks=len(hosts), spans_machines="b" in hosts, **limits)
    on_machine = hosts.count("a")
    transfers = model.transfer_bytes(num_local_peers=on_machine - 1, num_remote_peers=len(hosts) - on_machine)
    assert run_ranks(source, hosts, STANDIN_GPUS="9", **variables)[0] == [transfers, transfers + model.ring_bytes()]


@pytest.mark.parametrize(
    ("num_ranks", "max_ctas", "expected_mib"),
    [(8, None, 7 * 32 * 12), (8, 8, 7 * 8 * 12), (64, None, 7 * 2 * 12 + 64), (1024, 8, 7 * 12 + 32)],
)
def test_memory_for_machines_of_eight(num_ranks, max_ctas, expected_mib):
    model = Communicator(num_ranks=num_ranks, spans_machines=num_ranks > 8, max_ctas=max_ctas)
    assert model.transfer_bytes(num_local_peers=7, num_remote_peers=num_ranks // 8 - 1) == expected_mib << 20


def test_call_fails_on_a_full_gpu():
    source = """
        world = Communicator()
        report(world.swap(1 - rank))
        world.abort()
        report(free_mib())
    """
    assert run_ranks(source, STANDIN_GPU_MIB="383") == [[UNHANDLED_CUDA_ERROR, 383]] * 2


def test_aborted_rank_forwards_what_it_has_not_received():
    source = """
        world = Communicator()
        received = value(100 + rank)
        if rank == 0:
            world.transfer(receives=[(1, received)])
            world.synchronize()
        elif rank == 1:
            world.transfer(receives=[(2, received)])
            world.transfer(sends=[(0, received)])
            world.abort()
            world.synchronize()
        report(received[0])
    """
    assert run_ranks(source, hosts="aaa")[0] == [101]


def test_aborted_rank_spoils_a_reduction():
    source = """
        world = Communicator()
        total = value(10 + rank)
        if rank == 1:
            # This blocks until the abort. A receive from rank 0 could take that rank's part of the reduction.
            world.transfer(receives=[(1, value(0))])
        world.all_reduce(total)
        if rank == 1:
            world.abort()
        world.synchronize()
        report(total[0])
    """
    assert run_ranks(source) == [[10], [11]]


def test_aborted_rank_sends_nothing_to_another_machine():
    source = """
        world = Communicator()
        connecting_bytes = gpu_standin.counters()["nccl_bytes"]
        if rank == 1:
            world.transfer(receives=[(0, value(0))])
            world.transfer(sends=[(0, value(1)), (2, value(1))])
            world.abort()
            world.synchronize()
            report(gpu_standin.counters()["nccl_bytes"] - connecting_bytes)
    """
    assert run_ranks(source, hosts="aab")[1] == [4]


def test_calls_transfers_and_peers_are_counted():
    source = """
        empty = (ctypes.c_int32 * 0)()
        for communicator in Communicator("first"), Communicator("second"):
            if rank == 0:
                communicator.transfer([(0, value(1)), (1, value(1)), (2, empty)], [(0, value(0))])
            else:
                communicator.transfer(receives=[(0, value(0) if rank == 1 else empty)])
        communicator.transfer()
        cuda.ncclGroupStart()
        communicator.all_reduce(value(1))
        communicator.all_reduce(value(1))
        cuda.ncclGroupEnd()
        communicator.all_reduce(value(1))
        cuda.cudaDeviceSynchronize()
        for name in "calls", "transfers", "empty_transfers", "peers":
            report(gpu_standin.counters()[f"nccl_{name}"])
    """
    assert run_ranks(source, hosts="aab") == [[4, 4, 2, 2], [4, 2, 0, 1], [4, 2, 2, 1]]


class PyTorchTest(GpuCase):
    def test_backend_passes_its_limit_and_only_real_transfers(self):
        outcome = self.run_script(PYTORCH_SCRIPT, 3, "--torchrun", "--device=cuda", "--max-restarts=0")
        results = {line["rank"]: (line["received"], line["used_mib"]) for line in lines(outcome, "result")}
        self.assertEqual(results, {0: ([0, 1, 2, 1], 96), 1: ([0, 1, 2, 0], 96), 2: ([0, 1, 2, 0], 48)})

    @pytest.mark.full
    def test_wide_products_and_premultiplied_sums(self):
        outcome = self.run_script(SCALED_SCRIPT, 2, "--torchrun", "--device=cuda", "--max-restarts=0")
        total = 2 * (257 + 514)
        self.assertEqual(lines(outcome, "result"), [{"part": total / 4, "total": [[2 * total] * 2]}] * 2)
