"""Threads stand in for programs that exchange their addresses through the rank's store, as each new group does."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

from muster._reduction.group import gather_hosts, open_store

from benches.program_scale.sockets import connections, process_status, rank_of
from benches.report.tables import format_row


def cpu_seconds(pid: int) -> float:
    return sum(map(int, process_status(pid)[11:13])) / os.sysconf("SC_CLK_TCK")


def main(size: int) -> None:
    server = rank_of(os.getpid())
    num_descriptors = -len(os.listdir(f"/proc/{server}/fd"))
    stores = [open_store(f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}") for _ in range(size)]
    num_descriptors += len(os.listdir(f"/proc/{server}/fd"))
    start_s = cpu_seconds(server)
    with ThreadPoolExecutor(size) as pool:
        list(pool.map(lambda rank: gather_hosts(stores[rank], f"10.0.0.{rank // 8}", rank, size), range(size)))
    used_s = cpu_seconds(server) - start_s
    own = connections([os.getpid()])
    num_packets = sum(each.num_packets_sent for each in own) // size
    num_bytes = sum(each.num_bytes for each in own) // size
    print(format_row(size, num_packets, f"{num_bytes:,}", f"{num_descriptors:,}", f"{used_s:.2f}"))


if __name__ == "__main__":
    main(int(sys.argv[1]))
