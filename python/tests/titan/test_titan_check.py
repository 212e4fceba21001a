"""``muster check --adapt`` compares torchtitan with its stock command."""

import json
import re

import pytest
from launcher import MUSTER
from titan_job import TRAIN, Job, Options, torchrun

pytestmark = pytest.mark.full

# The stock run is the only one without the adapter.
DIFFERING_RECIPE = """
import os, sys
import recipe

def training():
    config = recipe.training()
    if "muster._adapt" in sys.modules and os.environ["RANK"] == "1":
        config.optim.optimizer.optimizers[0].lr *= 2
    return config
"""


def check(job, command, group_size, num_shards, num_steps=3, code=0):
    """Return the scenarios by name."""
    options = ["--adapt", f"--group-size={group_size}", f"--shards={num_shards}", f"--steps={num_steps}", "--json"]
    output = job.run(MUSTER, "check", *options, "--", *command, code=code)
    report, _ = json.JSONDecoder().raw_decode(output[output.index("{") :])
    return {scenario["name"]: scenario for scenario in report["scenarios"]}


def results(scenarios):
    return {name: scenario["result"] for name, scenario in scenarios.items()}


def test_accumulation_in_two_shards_passes_beside_a_finished_job(tmp_path):
    """The stock run has another FSDP degree, and so would have other initial weights."""
    job = Job(tmp_path, Options(num_steps=4))
    # torchtitan would choose this checkpoint, and fail to read it.
    job.checkpoint(4).mkdir(parents=True)
    (job.checkpoint(4) / ".metadata").write_text("earlier")
    files = sorted((tmp_path / "outputs").rglob("*"))
    scenarios = check(job, TRAIN, group_size=1, num_shards=2)
    assert results(scenarios) == dict.fromkeys(["undisturbed", "ranks", "kills", "resume", "stock"], "passed"), (
        scenarios
    )
    assert sorted((tmp_path / "outputs").rglob("*")) == files
    assert (job.checkpoint(4) / ".metadata").read_text() == "earlier"


def test_other_learning_rate_in_the_last_pipeline_stage_fails(tmp_path):
    """The command has its own launcher. The weights and gradients of both stages are compared before the update."""
    job = Job(tmp_path, Options(parallelism={"pipeline_parallel_degree": 2, "num_pp_microbatches": 2}))
    (tmp_path / "differing.py").write_text(DIFFERING_RECIPE)
    command = ["differing" if word == "recipe" else word for word in torchrun(2)]
    stock = check(job, command, group_size=2, num_shards=1, num_steps=2, code=1)["stock"]
    assert stock["result"] == "failed", stock
    assert re.search(r"for the same gradient, the update of (layers\.1|norm|lm_head)\.", stock["message"]), stock
