"""Connects two ports, and delays each frame. Unlike ``tc netem``, this needs no kernel module.

python latency.py MILLISECONDS PORT PORT
"""

import select
import socket
import sys
import time
from collections import deque

ALL_PROTOCOLS = 3
SOL_PACKET = 263
SO_SNDBUFFORCE = 32
SO_RCVBUFFORCE = 33
# With this option, a frame keeps its pending segmentation and checksum.
PACKET_VNET_HDR = 15
PACKET_IGNORE_OUTGOING = 23
MAX_FRAME_BYTES = 1 << 17
BUFFER_BYTES = 1 << 24


def open_port(name: str) -> socket.socket:
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    port.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    port.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    port.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, BUFFER_BYTES)
    port.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
    port.bind((name, ALL_PROTOCOLS))
    return port


def relay(first: socket.socket, second: socket.socket, delay_s: float) -> None:
    targets = {first: second, second: first}
    waiting: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        timeout_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        readable, _, _ = select.select([first, second], [], [], timeout_s)
        for port in readable:
            waiting.append((time.monotonic() + delay_s, targets[port], port.recv(MAX_FRAME_BYTES)))
        while waiting and waiting[0][0] <= time.monotonic():
            _, target, frame = waiting.popleft()
            target.send(frame)


if __name__ == "__main__":
    _, milliseconds, first_name, second_name = sys.argv
    relay(open_port(first_name), open_port(second_name), delay_s=float(milliseconds) / 1000)
