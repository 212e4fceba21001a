"""Runs ``fsdp_loop.py``."""

import json
import tempfile
from pathlib import Path

from script_runner import ScriptRunner

LOOP = Path(__file__).with_name("fsdp_loop.py")
RUNNER = ScriptRunner("torch.distributed.fsdp", "torch.distributed.tensor")
STOCK = ["--torchrun", "--max-restarts=0"]


def in_groups(*options, shards=1):
    return ["--group-size=2", f"--shards={shards}", *options]


def train(options, ranks=2, folder=None, code=0, **settings):
    variables = {"SETTINGS": json.dumps(settings), "GLOO_SOCKET_IFNAME": "lo"}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        outcome = RUNNER.run(folder or temporary, [LOOP], ranks, options, **variables)
    assert outcome.code == code, outcome.output
    assert "NCCL violation" not in outcome.output, outcome.output
    return outcome
