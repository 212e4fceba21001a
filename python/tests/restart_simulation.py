"""Simulates a restart of a program after any step, without a rank."""

from unittest import mock

import torch
from loops import captured_warnings
from muster._host.rank import InProcessHost, Status


class Crash(BaseException):
    """Ends a program between two steps."""


class RestartingHost(InProcessHost):
    """An in-process substitute for a Muster rank. Its program crashes once after each step in ``crashes``."""

    def __init__(self, hello, num_shards, num_elements, length, crashes):
        super().__init__(num_shards, hello["total_steps"], num_elements, length, hello["evaluation"])
        self.crashes = set(crashes)
        self.digests = []

    def request(self, step, result):
        if not isinstance(result, Status):
            self.digests.append(result.digest)
        elif step in self.crashes:
            self.crashes.remove(step)
            self.step = step
            raise Crash

        return super().request(step, result)


def run_program(program, crashes=(), restarted=None):
    """Run ``program`` until it returns, and return its result, the digests of the samples it read, and its warnings.

    After a crash, ``restarted`` is run instead, if it is given.
    """
    # The program's loop changes this list, which is not one of its variables.
    muster_local = ["warnings"]  # noqa: F841
    hosts = []

    def create_host(hello, *arguments):
        hosts.append(hosts[0] if hosts else RestartingHost(hello, *arguments, crashes))
        return hosts[0]

    with mock.patch("muster._loop.handshake.create_host", create_host), captured_warnings() as warnings:
        while True:
            torch.manual_seed(0)
            try:
                result = program()
                break
            except Crash:
                program = restarted or program

    if crashes:
        assert hosts[0].crashes != set(crashes), "the program never crashed"
    return result, hosts[0].digests, warnings


def flat_weights(*modules):
    return torch.cat([value.flatten().float() for module in modules for value in module.state_dict().values()])
