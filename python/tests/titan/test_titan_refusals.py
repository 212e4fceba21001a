"""The versions and features of torchtitan that ``--adapt`` refuses."""

import re

import pytest
from launcher import MUSTER
from titan_job import DETECT, TRAIN, Job, Options

pytestmark = pytest.mark.full

ADAPT = [MUSTER, "run", "--name=job", DETECT, "--adapt", "--nproc=1"]
REMEDY = "muster run --torchrun"

# For each case of programs/refused.py, the words that name it.
REFUSALS = {
    "optim.ema": "optim.ema",
    "sdc_replayer": "sdc_replayer",
    "dist_moe_runtime": "dist_moe_runtime",
    "create_seed_checkpoint": "create_seed_checkpoint",
    "parallelism.fsdp_enable_cpu_offloading": "fsdp_enable_cpu_offloading",
    "parallelism.data_parallel_shard_degree": "data_parallel_shard_degree=3 with 2 shards",
    "training.num_tokens_per_train_step": "num_tokens_per_train_step=129 with 2 shards",
    "comm.backend": "comm.backend=fake",
    "dataloader.balancer": "dataloader.balancer",
    "dataloader.repeat": "dataloader.repeat=False",
    "validator": "OwnValidator",
    "model.layers.1.feed_forward.router.aux_loss": "BatchWiseLoadBalanceLoss",
    "model.layers.0.attention.inner_attention.inner_attention": "QK clipping",
    "engine_cls": "OwnEngine",
    "engine": "TrainingEngine outside",
}


def test_unsupported_features_are_refused_by_name(tmp_path):
    job = Job(tmp_path, Options(model="deepseek"))
    # Muster fails a program that ends without training.
    output = job.run(*ADAPT, "--group-size=1", "--shards=2", "--", "python", "refused.py", code=1)
    errors = dict(re.findall(r"refused (\S+): (.*)", output))
    assert errors.keys() == REFUSALS.keys(), output
    for case, words in REFUSALS.items():
        assert words in errors[case] and REMEDY in errors[case]


def test_other_version_is_refused(tmp_path):
    source = "import torchtitan; torchtitan.__version__ = '0.6.0'; import torchtitan.train"
    output = Job(tmp_path, Options()).run(*ADAPT, "--group-size=1", "--", "python", "-c", source, code=1)
    assert re.search(f"supports torchtitan 0.5, not 0.6.0.*{REMEDY}", output), output


def test_job_without_groups_is_refused(tmp_path):
    job = Job(tmp_path, Options())
    output = job.run(*ADAPT, "--", *TRAIN, code=1)
    assert "torchtitan without --group-size" in output, output
    assert not job.trace("forward")
