"""torchtitan's checkpoints, launch script, gradient accumulation and compilation under ``--adapt``."""

import re
import shutil
from dataclasses import replace

import pytest
from comparisons import LOSS_ROUNDING, assert_no_step_repeated, assert_same_checkpoints, assert_same_validations
from gpu_standin.rules import take_violations
from titan_job import ROUNDING, Job, Options, adapt, kill, seeded, stock, torchrun

pytestmark = pytest.mark.full


def test_job_moves_from_stock_to_muster_and_back_in_one_folder(tmp_path):
    options = Options(is_streaming=True, num_steps=12)
    reference = stock(options, num_ranks=2)
    job = Job(tmp_path, options, [kill("forward", 6)])
    shutil.copytree(reference.checkpoint(4), job.checkpoint(4))
    job.train(num_ranks=2, group_size=1)
    assert job.trace("forward")[0]["step"] == 5
    assert_no_step_repeated(job)
    assert_same_checkpoints(job, reference, steps=[8, 12], tolerance=ROUNDING)

    shutil.rmtree(job.checkpoint(12))
    assert "Training starts at step 9" in job.run(*torchrun(2))
    assert_same_checkpoints(job, reference, steps=[12], tolerance=ROUNDING)


def test_asynchronous_checkpoint_survives_a_kill_of_its_writer(tmp_path):
    options = Options(dtype="bfloat16")
    job = Job(tmp_path, replace(options, checkpointer={"async_mode": "async"}), [kill("save", 4)])
    job.train(num_ranks=2, group_size=2)
    # PyTorch's writer thread selects no device, and so uses the first one even without Muster.
    assert [found for found in take_violations() if not re.match("second context: .* added cuda:0", found)] == []
    assert_no_step_repeated(job)
    assert_same_checkpoints(job, stock(options, num_ranks=2))


def test_launch_script_trains_once_and_without_accelerator_graphs(tmp_path):
    options = seeded(Options())
    job = Job(tmp_path, replace(options, has_graphs=True))
    script = ["bash", "run_train.sh"]
    output = job.run(*adapt(num_ranks=2, group_size=1), *script, NGPU="2", MODULE="recipe", CONFIG="training")
    assert re.search("turns off .*accelerator graphs", output), output
    reference = stock(options, num_ranks=2)
    assert_same_checkpoints(job, reference, tolerance=ROUNDING)
    assert_same_validations(job, reference, tolerance=LOSS_ROUNDING)
    losses = [(entry["step"], entry["value"]) for entry in job.trace("loss")]
    expected = [(entry["step"], pytest.approx(entry["value"], abs=LOSS_ROUNDING)) for entry in reference.trace("loss")]
    assert len(losses) == options.num_steps and losses == expected


def test_all_reduce_overlaps_with_the_last_accumulated_backward_pass(tmp_path):
    # Each member's gradients fill two buckets, and it accumulates two micro-batches.
    options = seeded(Options(num_layers=10, num_steps=4, tokens_per_step=512))
    job = Job(tmp_path, replace(options, watches_buckets=True))
    output = job.train(num_ranks=4, group_size=2)
    assert "communication cannot overlap" not in output, output
    entries = [entry for entry in job.trace("backward", "bucket") if entry["step"] == 4]
    pids = {entry["pid"] for entry in entries}
    assert len(pids) == 4
    for pid in pids:
        events = [entry["event"] for entry in entries if entry["pid"] == pid]
        assert events.count("backward") == 2 * options.num_layers
        assert options.num_layers < events.index("bucket") < 2 * options.num_layers, events
    assert_same_checkpoints(job, stock(options, num_ranks=4), steps=[4], tolerance=ROUNDING)


def test_compiled_regions_keep_the_bits_of_stock_through_a_kill(tmp_path):
    options = Options(compiles=True)
    job = Job(tmp_path, options, [kill("forward", 3)])
    job.train(num_ranks=2, group_size=2)
    assert {entry["pid"] for entry in job.trace("compile")} == {entry["pid"] for entry in job.trace("forward")}
    assert_no_step_repeated(job)
    assert_same_checkpoints(job, stock(options, num_ranks=2))
