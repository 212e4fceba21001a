"""An unchanged Transformers script that asks for its rank trains what it would under torchrun, or is refused."""

import re
import subprocess
from pathlib import Path

import pytest
import torch
from launcher import MUSTER
from transformers_case import RUNNER

SCRIPT = Path(__file__).with_name("ranks_script.py")
KILL = {"point": "forward", "step": 3, "only_first": True, "whole_rank": False}


def train(folder, *variations, options=("--adapt", "--shards=2"), ranks=1, kills=(), code=0, **variables):
    outcome = RUNNER.run(folder, [SCRIPT, *variations], ranks, [*options, "--detect-ms=20000"], kills, **variables)
    assert (outcome.code, outcome.num_kills) == (code, len(kills)), outcome.output
    return None if code else torch.load(folder / "result"), outcome.output


@pytest.mark.parametrize("variation", ["cursor", pytest.param("reads_rank", marks=pytest.mark.full)])
def test_script_matches_two_processes_and_survives_a_kill(tmp_path, variation):
    stock, _ = train(tmp_path / "stock", variation, options=["--torchrun", "--max-restarts=0"], ranks=2)
    adapted, output = train(tmp_path / "adapted", variation)
    assert [text for text in re.findall("warning: .*", output) if "trains on duplicates" not in text] == []
    # Each stock process has a cursor of its own too.
    assert ("trains on duplicates" in output) == (variation == "cursor")
    # Only the order of sums differs.
    torch.testing.assert_close(adapted, stock, atol=2e-6, rtol=0)
    killed, output = train(tmp_path / "killed", variation, options=["--adapt"], ranks=2, kills=[KILL])
    # If the killed program starts slowly, the other one becomes the first, and starts again if it has read its rank.
    expected = "trains on duplicates"
    if variation == "reads_rank":
        expected += "|restarting the program at step"
    assert [text for text in re.findall("warning: .*", output) if not re.search(expected, text)] == []
    torch.testing.assert_close(killed, adapted, atol=0, rtol=0)


@pytest.mark.full
@pytest.mark.parametrize(
    ("variation", "data"),
    [
        ("sliced", "training"),
        pytest.param("divided", "training", marks=pytest.mark.full),
        pytest.param("collated", "training", marks=pytest.mark.full),
        pytest.param("sliced_validation", "validation", marks=pytest.mark.full),
    ],
)
def test_data_that_is_divided_by_rank_is_refused(tmp_path, variation, data):
    _, output = train(tmp_path, variation, code=1)
    assert f"--adapt does not support {data} data that is divided by rank" in output
    assert "ranks_script.py:" in output


@pytest.mark.full
def test_failed_trial_is_refused_unless_it_is_allowed(tmp_path):
    _, output = train(tmp_path, "needs_first", code=1)
    assert re.search("a trial run as rank 1 failed .*only rank 0 can start.*--allow failed-trial", output)
    assert not (tmp_path / "result").exists()
    _, output = train(tmp_path, "needs_first", options=["--adapt", "--shards=2", "--allow=failed-trial"])
    assert re.search("warning: .*a trial run as rank 1 failed", output)


@pytest.mark.full
def test_job_of_an_earlier_release_is_told_about_its_processes_and_has_its_data_compared(tmp_path):
    train(tmp_path, "sliced", options=["--adapt", "--shards=2", "--allow=divided-data"])
    _, output = train(tmp_path, "sliced", "earlier", code=1, MUSTER_FORCE_RESUME="1")
    assert "this job's code now sees 2 processes" in output
    assert "training data that is divided by rank" in output


@pytest.mark.full
def test_work_that_is_divided_after_training_is_refused_and_the_state_is_kept(tmp_path):
    _, output = train(tmp_path, "predicts", code=1)
    line = SCRIPT.read_text().partition("rows[position::count]")[0].count("\n") + 1
    assert f"ranks_script.py:{line} divides work by rank" in output
    assert "rank 0 of 2 predicts" in output
    assert not (tmp_path / "predictions").exists()
    trained = torch.load(tmp_path / "result")
    resumed, output = train(tmp_path, "predicts", options=["--adapt", "--allow=divided-work"])
    assert re.search(f"resum.* step {trained['steps']}", output)
    torch.testing.assert_close(resumed, trained, atol=0, rtol=0)
    assert (tmp_path / "predictions").exists()


@pytest.mark.full
def test_gathered_values_may_be_logged_but_not_enter_the_loss(tmp_path):
    _, output = train(tmp_path / "logged", "logs_gathered")
    assert output.count("warning: accelerator.gather_for_metrics at ") == 1
    _, output = train(tmp_path / "used", "gathers", code=1)
    assert "--adapt does not support accelerator.gather at " in output


def test_second_call_of_train_keeps_the_first_result(tmp_path):
    _, output = train(tmp_path, "twice", code=1)
    assert "The job keeps the weights of the first call, which `muster export job weights.safetensors` writes" in output
    command = [MUSTER, "export", "job", "weights.safetensors"]
    subprocess.run(command, cwd=tmp_path, env={"MUSTER_STATE": str(tmp_path / "state")}, check=True)
    exported = pytest.importorskip("safetensors.torch").load_file(tmp_path / "weights.safetensors")
    result = torch.load(tmp_path / "result")
    assert torch.equal(exported["weight"], result["weight"])
    assert "journal" not in exported


def test_constructor_takes_a_name_that_only_its_decorator_knows(tmp_path):
    from muster.transformers import TrainerMixin
    from transformers import Trainer, TrainingArguments
    from transformers.utils.deprecation import deprecate_kwarg

    class Renaming(Trainer):
        @deprecate_kwarg("earlier_name", new_name="train_dataset", version="99.0.0")
        def __init__(self, model, args, train_dataset=None):
            super().__init__(model, args, train_dataset=train_dataset)

    args = TrainingArguments(tmp_path, use_cpu=True, report_to="none")
    trainer = type("Adapted", (TrainerMixin, Renaming), {})(torch.nn.Linear(1, 1), args, earlier_name=[1])
    assert trainer.train_dataset == [1]
