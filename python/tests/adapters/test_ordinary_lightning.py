"""`--adapt` accepts a sampler with state, a cached class, a clean-up at the start and predictions per rank."""

from pathlib import Path

import pytest
import torch
from script_runner import ScriptRunner

SCRIPT = Path(__file__).with_name("ordinary_lightning.py")
KILL = {"point": "forward", "step": 10, "only_first": True, "whole_rank": False}


def train(folder, *options, variations=(), ranks=1, kills=(), code=0):
    flags = [*options, "--detect-ms=20000"]
    outcome = ScriptRunner("torchmetrics").run(folder, [SCRIPT, *variations], ranks, flags, kills)
    assert (outcome.code, outcome.num_kills) == (code, len(kills)), outcome.output
    return outcome.output


@pytest.mark.full
def test_script_matches_ddp_and_survives_a_kill(tmp_path):
    train(tmp_path / "stock", "--torchrun", "--max-restarts=0", ranks=2)
    output = train(tmp_path / "adapted", "--adapt", "--shards=2", "--allow=divided-work", variations=["twice"], code=1)
    assert "fit() can be called only once under `muster run`. The job keeps the weights of the first call" in output
    assert "reads the rank, but only rank 0 runs the code after training" in output
    assert "divides work by rank" in output
    output = train(tmp_path / "killed", "--adapt", ranks=2, kills=[KILL])
    assert "warning:" not in output
    stock, adapted, killed = (torch.load(tmp_path / name / "result") for name in ("stock", "adapted", "killed"))
    # Only the order of sums differs.
    torch.testing.assert_close(adapted, stock, atol=2e-6, rtol=0)
    torch.testing.assert_close(killed, adapted, atol=0, rtol=0)
    assert sum(len(torch.load(part)) for part in tmp_path.glob("killed/part-*")) == 32


def test_guarded_collective_is_refused(tmp_path):
    output = train(tmp_path, "--adapt", "--shards=2", variations=["gathers"], code=1)
    line = SCRIPT.read_text().partition("dist.all_gather")[0].count("\n") + 1
    assert f"--adapt does not support torch.distributed.all_gather at {SCRIPT}:{line}: " in output
