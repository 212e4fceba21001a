"""Forks the members of one replica group, and counts the messages of the first. They have no model."""

import os
import sys
import traceback
from datetime import timedelta

import torch.distributed as dist
from muster._groups.members import Members

from benches.program_scale.sockets import connections
from benches.report.tables import format_row

NUM_GATHERS = 10


def run_member(position: int, size: int) -> None:
    from torch.testing._internal.distributed import fake_pg  # noqa: F401

    os.environ.update(RANK=str(position), WORLD_SIZE=str(size))
    port = os.environ["MASTER_PORT"]
    store = dist.TCPStore(os.environ["MASTER_ADDR"], int(port), timeout=timedelta(minutes=10))
    # The program's own process group is left out of the count.
    dist.init_process_group("fake", store=store, rank=position, world_size=size)
    members = Members("127.0.0.1", data_mesh=None)
    before = connections([os.getpid()]) if position == 0 else []
    for _ in range(NUM_GATHERS):
        members.gather("the end of a step", position)
    if position == 0:
        after = connections([os.getpid()])
        to_store = [each for each in before if each.peer.endswith(f":{port}")]
        num_sent = sum(each.num_packets_sent for each in after) - sum(each.num_packets_sent for each in before)
        num_requests = sum(each.num_packets_sent for each in to_store)
        num_bytes = sum(each.num_bytes for each in to_store)
        print(format_row(size, len(before), num_requests, f"{num_bytes:,}", num_sent // NUM_GATHERS), flush=True)
    members.gather("the end")


def main(size: int) -> None:
    for position in range(size):
        if os.fork() == 0:
            try:
                run_member(position, size)
            except BaseException:
                traceback.print_exc()
            os._exit(0)
    for _ in range(size):
        os.wait()


if __name__ == "__main__":
    main(int(sys.argv[1]))
