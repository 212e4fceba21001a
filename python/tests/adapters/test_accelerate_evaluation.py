"""Tests of `Accelerator.map_batches`, which divides an evaluation among the ranks."""

from collections import Counter

import pytest
from accelerate_case import RANDOM_LAYERS, AccelerateTest, kill

FIRST_ID = 39
DIVIDED = {
    "batch_size=3)": "batch_size=1)",
    "# Before training.": f"""
import os
def predict(batch):
    ids, inputs, labels = batch
    record("evaluated", [global_step, os.getpid(), int(ids)])
    if ids != {FIRST_ID}:
        kill_point("evaluation", global_step, accelerator.is_main_process)
    # In the function.
    return ids, F.cross_entropy(model(inputs), labels, reduction="none")
def evaluate():
    ids, losses = map(torch.cat, zip(*accelerator.map_batches(predict, validation)))
    return dict(ids=ids.tolist(), loss=losses.mean().item())
""",
}
# The learning rate depends on the metric, so every rank needs the same one. The generators must agree afterwards too.
STEERED = {
    "# In the function.": "inputs = inputs + torch.randn(4)",
    "# After the epoch.": 'optimizer.param_groups[0]["lr"] = 0.1 * metrics["loss"] * float(torch.rand(()))',
}
# The samples have no labels until a worker is initialized.
IN_WORKERS = {
    "validation = DataLoader(rows[39:], batch_size=1)": """
def initialize(_): torch.utils.data.get_worker_info().dataset[:] = rows[39:]
validation = DataLoader([row[:2] for row in rows[39:]], num_workers=1, worker_init_fn=initialize)"""
}


def batches_per_process(result, step):
    return sorted(Counter(pid for at, pid, _ in result.evaluated if at == step).values())


class EvaluationTest(AccelerateTest):
    def compare(self, *edits, **settings):
        expected = self.train(RANDOM_LAYERS, DIVIDED, *edits)
        actual = self.train(RANDOM_LAYERS, DIVIDED, *edits, **settings)
        self.assert_identical(actual, expected)
        return actual

    def test_ranks_divide_the_batches_and_get_the_result_of_a_plain_loop(self):
        expected = self.train(RANDOM_LAYERS, {"batch_size=3)": "batch_size=1)"})
        actual = self.train(RANDOM_LAYERS, DIVIDED, IN_WORKERS, ranks=3)
        self.assert_identical(actual, expected)
        self.assertEqual(actual.warnings, [])
        # Every rank computes the first of the 11 batches.
        for step in (4, 8, 12):
            self.assertEqual(batches_per_process(actual, step), [4, 4, 5])

    def test_survivor_computes_the_batches_of_a_killed_rank(self):
        actual = self.compare(STEERED, ranks=2, kills=[kill("evaluation", 8)])
        self.assertEqual(batches_per_process(actual, 4), [6, 6])
        self.assertGreaterEqual(batches_per_process(actual, 8)[-1], 11)

    @pytest.mark.full
    def test_kills_with_the_state_on_the_device(self):
        # A sharded optimizer supports neither `save_state` nor a moving average.
        calls = ("accelerator.register_for_checkpointing(average)", "average.step()", "average.swap()")
        shardable = dict.fromkeys(calls, "pass") | {"global_step % 3 == 0": "False"}
        for options in ([], ["--shard-optimizer"]):
            with self.subTest(options=options):
                kills = [kill("evaluation", 8, whole_rank=True)]
                options = ["--state-location=device", *options]
                actual = self.compare(STEERED, shardable, ranks=3, options=options, kills=kills)
                self.assertEqual(batches_per_process(actual, 4), [4, 4, 5])

    @pytest.mark.full
    def test_main_process_evaluates_other_weights_on_its_own(self):
        alone = "if accelerator.is_main_process: average.swap(); record('averaged', evaluate()); average.swap()"
        # The other rank is meanwhile at a barrier, in another evaluation, and past its update.
        lines = [alone, "accelerator.wait_for_everyone()", alone, "metrics = evaluate()", alone]
        shuffled = {"batch_size=1)": "shuffle=True, generator=torch.Generator().manual_seed(3))"}
        actual = self.compare(STEERED, shuffled, {"metrics = evaluate()": "\n".join(lines)}, ranks=2)
        self.assertEqual(actual.averaged[:3], [actual.averaged[0]] * 3)
        self.assertEqual(actual.warnings, [])

    def test_ranks_with_other_weights_share_nothing_even_if_their_first_outputs_agree(self):
        swap = "if accelerator.is_main_process: average.swap()"
        edits = {
            "metrics = evaluate()": f"{swap}\nmetrics = evaluate()\n{swap}",
            "# In the function.": f"if ids == {FIRST_ID}: return ids, torch.zeros(1)",
        }
        self.assertEqual(batches_per_process(self.compare(edits, ranks=2), 4), [11, 11])

    def test_misuse_is_reported(self):
        for message, edit in {
            "takes a function and a DataLoader": {"(predict, validation)": "(validation, predict)"},
            "changed a parameter": {"# In the function.": "model[0].bias.add_(1)"},
            "map_batches[0], of type Sequential": {"# In the function.": "ids = model"},
            "exceed 256 MiB": {"# In the function.": "ids = bytes(30 << 20)"},
        }.items():
            with self.subTest(message):
                self.assert_fails(message, DIVIDED, edit)
