"""Tests of the messages among the members of a large replica group."""

import os
import subprocess
import sys

import pytest
import torch.distributed as dist
from launcher import TIMEOUT_S
from muster._groups.members import plan_stages

# Forks six members, which form a grid of two rows. The longer messages need a second exchange.
MEMBERS = """
import os, traceback
import torch.distributed as dist
from muster._groups import members

members._MAX_ALL_PAIRS = 2
for position in range(6):
    if os.fork() == 0:
        try:
            os.environ["RANK"] = str(position)
            dist.init_process_group("gloo")
            own = members.Members("127.0.0.1", data_mesh=None)
            assert [group.size for group in own._stages] == [3, 2]
            for length in (0, 40, 300):
                assert own.gather("a test", "x" * length * position) == ["x" * length * other for other in range(6)]
            try:
                own.gather("an export" if position == 4 else "a test")
            except RuntimeError as error:
                os.write(1, f"{error}\\n".encode())
            dist.barrier()
        except BaseException:
            traceback.print_exc()
        os._exit(0)
for position in range(6):
    os.wait()
"""


@pytest.mark.parametrize("size", [1, 8, 32, 33, 37, 48, 1000, 1024])
def test_stages_give_every_member_all_messages_in_order(size):
    known = [[position] for position in range(size)]
    for stage in zip(*(plan_stages(position, size) for position in range(size)), strict=True):
        assert all(stage[peer] == peers for peers in stage for peer in peers)
        known = [[message for peer in peers for message in known[peer]] for peers in stage]
    assert known == [list(range(size))] * size


def test_member_of_a_thousand_has_few_peers():
    assert [len(peers) for peers in plan_stages(100, 1024)] == [32, 32]


def test_members_in_a_grid_gather_all_values_and_raise_the_same_error():
    store = dist.TCPStore("127.0.0.1", 0, is_master=True)
    variables = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port), "WORLD_SIZE": "6"}
    variables |= {"TORCHELASTIC_USE_AGENT_STORE": "True", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-c", MEMBERS]
    result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.stdout.count("but member 4 has reached an export") == 6, result.stderr
