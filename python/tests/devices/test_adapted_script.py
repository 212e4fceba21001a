"""Tests of the precision and the memory of an unchanged Transformers script with ``--adapt``."""

import re

import pytest
from device_case import lines
from gpu_case import GpuCase, kill
from script_runner import ScriptRunner

# Sample 37 does not fit together with another one.
SCRIPT = """
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, labels):
            size = int(os.environ.get("LONG_SAMPLE_MIB", 0)) << 20
            torch.empty(len(labels), size if 37 in labels else 1, dtype=torch.uint8, device="cuda")
            return {"loss": (super().forward(labels[:, None].to(self.weight.dtype) / 48) - 1).square().mean()}

    class Reporter(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, optimizer, **_):
            moments = {str(slots["exp_avg"].dtype) for slots in optimizer.state.values()}
            report("step", step=state.global_step, moments=sorted(moments), hash=digest(model.parameters()))
            kill_point("update", state.global_step)

    args = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=int(os.environ.get("BATCH_SIZE", 2)),
        gradient_accumulation_steps=4 // int(os.environ.get("BATCH_SIZE", 2)),
        max_steps=int(os.environ.get("STEPS", 6)),
        learning_rate=0.01,
        lr_scheduler_type="constant",
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
    )
    torch.manual_seed(0)
    rows = [{"labels": torch.tensor(number)} for number in range(48)]
    transformers.Trainer(Model(1, 64).bfloat16(), args, train_dataset=rows, callbacks=[Reporter()]).train()
"""
MASTER_WEIGHTS = "--set=train.master_weights=true"


@pytest.mark.full
class AdaptTest(GpuCase):
    runner = ScriptRunner("transformers_preload")

    def adapt(self, ranks, *options, **settings):
        return self.run_script(SCRIPT, ranks, "--adapt", "--shards=2", *options, **settings)

    def test_new_job_keeps_its_precision_through_a_kill_and_a_resume(self):
        expected = lines(self.adapt(1), "step")[-1]
        self.assertEqual(expected["moments"], ["torch.bfloat16"])
        folder = self.folder()
        self.adapt(2, folder=folder, kills=[kill("update", 2)], STEPS="4")
        refused = self.adapt(1, MASTER_WEIGHTS, folder=folder, code=2)
        self.assertRegex(refused.output, r"(?s)train\.master_weights.*--fresh")
        self.assertEqual(lines(self.adapt(1, folder=folder), "step")[-1], expected)

    def test_job_can_ask_for_master_weights(self):
        self.assertEqual(lines(self.adapt(1, MASTER_WEIGHTS), "step")[-1]["moments"], ["torch.float32"])

    def test_job_that_is_out_of_memory_resumes_with_half_the_batch_size_and_twice_the_accumulation(self):
        settings = {"folder": self.folder(), "STANDIN_GPU_MIB": "1000", "LONG_SAMPLE_MIB": "600"}
        failed = self.adapt(1, code=1, **settings)
        found = re.search(
            r"out of memory while computing shard \d of step (\d) \(samples (\d+), (\d+)\)", failed.output
        )
        self.assertTrue(found, failed.output)
        step, *samples = map(int, found.groups())
        self.assertIn(37, samples)
        self.assertGreater(step, 1)
        resumed = self.adapt(1, BATCH_SIZE="1", **settings)
        self.assertEqual([line["step"] for line in lines(resumed, "step")], list(range(step, 7)), resumed.output)
