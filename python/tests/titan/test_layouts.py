"""Each kind of parallelism beside stock torchtitan, with kills. ``-rP`` shows the measured differences."""

import pytest
from comparisons import (
    LOSS_ROUNDING,
    assert_no_step_repeated,
    assert_same_checkpoints,
    assert_same_validations,
    largest_difference,
)
from titan_job import HSDP, ROUNDING, Job, Options, kill, seeded, stock, undisturbed

# Step 4 is also due for validation, which follows the save.
KILLS = [kill("forward", 3), kill("save", 4), kill("validation", 6), kill("update", 7, whole_rank=True)]

# Four stock processes become two groups of two.
LAYOUTS = {
    "hsdp": HSDP,
    "tensor": Options(parallelism={"tensor_parallel_degree": 2}),
    "pipeline": Options(parallelism={"pipeline_parallel_degree": 2, "num_pp_microbatches": 2}),
    "context": Options(parallelism={"context_parallel_degree": 2}),
    "expert": Options(model="deepseek", parallelism={"data_parallel_replicate_degree": 2, "expert_parallel_degree": 2}),
}


def print_row(name, num_groups, difference):
    print(f"| {name} | {num_groups} | {difference:.2g} | identical after {len(KILLS)} kills |")


def test_killed_job_ends_with_the_checkpoint_of_stock(tmp_path):
    options = Options(num_layers=1, num_steps=3)
    job = Job(tmp_path, options, [kill("update", 2)])
    job.train(num_ranks=1, group_size=1)
    reference = stock(options, num_ranks=1)
    assert_no_step_repeated(job)
    assert_same_checkpoints(job, reference, steps=[3])
    assert_same_validations(job, reference)


@pytest.mark.full
def test_one_group_with_fsdp_keeps_the_bits_of_stock_through_kills(tmp_path):
    options = Options(dtype="bfloat16")
    job = Job(tmp_path, options, KILLS)
    job.train(num_ranks=2, group_size=2)
    reference = stock(options, num_ranks=2)
    assert_no_step_repeated(job)
    assert_same_checkpoints(job, reference)
    assert_same_validations(job, reference)
    print_row("fsdp", num_groups=1, difference=largest_difference(job, reference))


@pytest.mark.full
@pytest.mark.parametrize("name", LAYOUTS)
def test_two_groups_match_stock_and_keep_their_bits_through_kills(tmp_path, name):
    options = seeded(LAYOUTS[name])
    reference = stock(options, num_ranks=4)
    calm = undisturbed(options, num_ranks=4, group_size=2)
    difference = largest_difference(calm, reference)
    assert difference <= ROUNDING
    assert_same_validations(calm, reference, tolerance=LOSS_ROUNDING)

    job = Job(tmp_path, options, KILLS)
    job.train(num_ranks=4, group_size=2)
    assert_no_step_repeated(job)
    assert_same_checkpoints(job, calm)
    assert_same_validations(job, calm)
    print_row(name, num_groups=2, difference=difference)
