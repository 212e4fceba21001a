"""A plain TCP stream. The receiver prints its port and then the seconds; the sender takes HOST PORT BYTES."""

import socket
import sys
import time

buffer = bytearray(1 << 20)
if sys.argv[1:]:
    host, port, num_bytes = sys.argv[1:]
    with socket.create_connection((host, int(port))) as connection:
        for _ in range(int(num_bytes) // len(buffer)):
            connection.sendall(buffer)
else:
    with socket.create_server(("", 0)) as listener:
        print(listener.getsockname()[1], flush=True)
        connection, _ = listener.accept()
    start = time.monotonic()
    with connection:
        while connection.recv_into(buffer):
            pass
    print(time.monotonic() - start)
