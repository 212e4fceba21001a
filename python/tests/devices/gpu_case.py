"""The base class of tests that run a short script on the stand-in's GPUs."""

import textwrap

from device_case import RUNNER, DeviceCase

_PRELUDE = """
import hashlib, json, os
import gpu_standin, muster, torch
from kills import kill_point

def report(kind, **fields):
    os.write(1, f"{kind} {json.dumps(fields)}\\n".encode())

def digest(tensors):
    values = (getattr(tensor, "_local_tensor", tensor).detach().float().cpu() for tensor in tensors)
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in values)).hexdigest()[:16]
"""


def kill(point, step, **options):
    return {"point": point, "step": step, "only_first": False, "whole_rank": False, **options}


def write_script(folder, source):
    """Write main.py, which has ``report`` and ``digest`` and their modules."""
    (folder / "main.py").write_text(_PRELUDE + textwrap.dedent(source))


class GpuCase(DeviceCase):
    runner = RUNNER

    def run_script(self, source, ranks, *options, folder=None, code=0, kills=(), **variables):
        folder = folder or self.folder()
        write_script(folder, source)
        outcome = self.runner.run(folder, ["main.py"], ranks, ["--detect-ms=20000", *options], kills, **variables)
        self.assertEqual(outcome.code, code, outcome.output)
        self.assertEqual(outcome.num_kills, len(kills), outcome.output)
        return outcome
