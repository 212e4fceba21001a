"""Has the server run an interpreter in place of this process, and exits as that interpreter does."""

import marshal
import os
import socket
import sys

address, *arguments = sys.argv[1:]
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect(address)
    socket.send_fds(connection, [b"\n"], [0, 1, 2])
    connection.sendall(marshal.dumps((arguments, dict(os.environ), os.getcwd())))
    with connection.makefile("rb") as reader:
        code = marshal.load(reader)
if code < 0:
    os.kill(os.getpid(), -code)
sys.exit(code)
