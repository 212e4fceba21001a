"""Runs `muster.accelerate` under `muster run`, kills ranks, and compares the results with those of one process."""

import pytest
from accelerate_case import RANDOM_LAYERS, AccelerateTest, kill, loader_option, step_limit
from kills import plan, seeds

LAST_STEPS = {"forward": 9, "update": 10, "evaluation": 8, "swapped": 8, "save": 9}

EARLY_STOPPING = {
    "# Before training.": """
class Patience:
    left = 2
    def state_dict(self): return {"left": self.left}
    def load_state_dict(self, state): self.left = state["left"]
patience = Patience()
accelerator.register_for_checkpointing(patience)
""",
    "# After the epoch.": "patience.left -= 1\nif not patience.left: break",
}

# The `--resume_from_checkpoint latest` of the examples of Diffusers and Transformers.
LATEST = {
    "for epoch in accelerator.epochs(range(3))": """
first_epoch = skipped = 0
if found := [int(path.name[5:]) for path in Path().glob("step_*")]:
    accelerator.load_state(f"step_{max(found)}")
    global_step = max(found)
    first_epoch, skipped = divmod(global_step, 4)
    # After loading.
for epoch in accelerator.epochs(range(first_epoch, 3))""",
    "in loader:": "in accelerator.skip_first_batches(loader, 2 * skipped if epoch == first_epoch else 0):",
}

# Ordinary variables. The second epoch is the best one, and the fourth ends training.
VARIABLES = {
    "accelerator.completed_steps": "0",
    "range(3)": "range(6)",
    "# Before training.": "best = first_best = float('inf')\nwaited = 0\nscale = 1.0\nscores = []",
    "model.train()": "model.train()\nscale *= 0.9",
    "model(inputs), labels)": "model(inputs), labels) * scale",
    "# After the epoch.": """
scores.append([3.0, 1.0, 2.0, 4.0, 0.0, 0.0][epoch])
waited += 1
if scores[-1] < best:
    best = scores[-1]
    waited = 0
    if accelerator.is_main_process:
        kill_point("best", global_step)
        Path("best").write_text(str(epoch))
if accelerator.is_main_process and scores[-1] < first_best:
    first_best = scores[-1]
    Path("first_best").write_text(str(epoch))
if waited == 2:
    break""",
    '"sizes": sizes': '"sizes": [best, first_best, waited, scale, scores]',
}


def checkpoints(result):
    return {path.parent.name: path.read_bytes() for path in result.folder.glob("step_*/model.safetensors")}


class RanksTest(AccelerateTest):
    def compare(self, *edits, shards=3, **settings):
        expected = self.train(RANDOM_LAYERS, *edits, shards=shards)
        actual = self.train(RANDOM_LAYERS, *edits, shards=shards, **settings)
        self.assert_identical(actual, expected)
        self.assertEqual(checkpoints(actual), checkpoints(expected), actual.output)
        # The ranks report the kills themselves, and name the shards if several hit one step.
        reports = ("restarting the program", "ranks crashed while this shard")
        self.assertEqual([line for line in actual.warnings if not any(text in line for text in reports)], [])
        return actual

    @pytest.mark.full
    def test_seeded_kills_give_one_result_on_any_number_of_ranks(self):
        for seed in seeds(1):
            for ranks in (1, 2, 3):
                with self.subTest(seed=seed, ranks=ranks):
                    self.compare(ranks=ranks, kills=plan(seed * 3 + ranks, LAST_STEPS))

    def test_main_process_is_killed_in_training_saving_and_evaluation(self):
        actual = self.compare(ranks=2, kills=[kill("forward", 1), kill("save", 3), kill("evaluation", 8)])
        self.assertIn("step_3", checkpoints(actual))

    def assert_variables_survive(self, **settings):
        actual = self.compare(VARIABLES, **settings)
        self.assertEqual(actual.final["step"], 16)
        self.assertEqual([(actual.folder / name).read_text() for name in ("best", "first_best")], ["1", "1"])
        return actual

    def test_variables_survive_kills_within_an_epoch_and_before_the_best_model_is_saved(self):
        self.assert_variables_survive(ranks=2, kills=[kill("best", 8), kill("forward", 10)])

    @pytest.mark.full
    def test_variables_survive_restarts_of_the_only_rank_and_a_repeated_command(self):
        first = self.assert_variables_survive(ranks=1, kills=[kill("forward", 8), kill("forward", 10)])
        again = self.train(RANDOM_LAYERS, VARIABLES, folder=first.folder, ranks=1)
        self.assertEqual(again.final, first.final, again.output)

    @pytest.mark.full
    def test_variables_survive_the_loss_of_the_main_rank(self):
        for point, step in (("best", 8), ("forward", 10), ("evaluation", 16)):
            with self.subTest(point):
                self.assert_variables_survive(ranks=2, kills=[kill(point, step, whole_rank=True)])

    @pytest.mark.full
    def test_main_process_is_killed_while_the_model_has_averaged_weights(self):
        for ranks in (1, 2):
            with self.subTest(ranks=ranks):
                self.compare(ranks=ranks, kills=[kill("swapped", 8)])

    @pytest.mark.full
    def test_main_process_is_killed_at_the_end_of_training(self):
        for edits, step in (({}, 12), (step_limit(6), 6), (EARLY_STOPPING, 8)):
            for point in ("evaluation", "after"):
                with self.subTest(step=step, point=point):
                    actual = self.compare(edits, ranks=2, kills=[kill(point, step, whole_rank=True)])
                    self.assertEqual(actual.final["step"], step)

    @pytest.mark.full
    def test_restart_repeats_no_finished_epoch_or_step(self):
        actual = self.compare(ranks=1, kills=[kill("forward", 4), kill("forward", 9)])
        self.assertEqual([epoch for epoch, _ in actual.epochs], [0, 1, 2])
        self.assertEqual([step for step, values in actual.log if "lr" in values], list(range(1, 13)))

    def test_more_ranks_than_shards_are_refused(self):
        self.assert_fails("3 ranks are more than the 2 shards", shards=2, ranks=3)

    @pytest.mark.full
    def test_ranks_without_a_batch_in_the_last_step_still_update(self):
        self.compare(loader_option("even_batches=False"), {"rows[:39]": "rows[:38]"}, ranks=3)

    @pytest.mark.full
    def test_only_the_main_process_writes_and_the_others_wait_for_it(self):
        reads = (
            "accelerator.wait_for_everyone()\nrecord('reads', Path('epochs.jsonl').read_text().count('\\n') > epoch)"
        )
        actual = self.compare({"# After the epoch.": reads}, ranks=2)
        self.assertEqual((actual.reads, len(actual.epochs), len(actual.log)), ([True] * 6, 3, 15))

    @pytest.mark.full
    def test_job_keeps_the_shards_of_its_first_launch(self):
        first = self.train({"range(3)": "range(1)"}, shards=None, ranks=2)
        self.assertIn("in 2 shards", first.output)
        self.assert_identical(self.train(folder=first.folder, shards=None, ranks=1), self.train(shards=2))

    @pytest.mark.full
    def test_finished_job_trains_on_only_with_a_higher_limit(self):
        first = self.train(step_limit(6), ranks=2)
        self.assertEqual(self.train(step_limit(6), folder=first.folder, ranks=1).final, first.final)
        self.assertEqual(
            self.train(step_limit(10), folder=first.folder, ranks=2).final, self.train(step_limit(10)).final
        )

    def test_wrong_counter_after_a_restart_is_an_error(self):
        edits = {"accelerator.completed_steps": "accelerator.completed_steps // 2"}
        self.assert_fails("global_step is 4 after step 7", edits, ranks=1, kills=[kill("forward", 6)])

    @pytest.mark.full
    def test_data_that_is_divided_by_process_index_is_refused(self):
        edits = {"rows[:39]": "rows[accelerator.process_index : 39 : 3]"}
        self.assert_fails("does not support training data that is divided by rank", edits, ranks=1)

    @pytest.mark.full
    def test_work_that_is_divided_by_process_index_is_refused(self):
        edits = {
            "# Before training.": "index = accelerator.process_index",
            "# After training.": "record('own', list(range(index, 9, accelerator.num_processes)))",
        }
        self.assert_fails("divides work by rank", edits, ranks=1)
        # This needs no trial.
        edits = {"rows[:39]": "rows[accelerator.process_index :: accelerator.num_processes]"}
        self.assert_fails("divides work by rank", edits)

    @pytest.mark.full
    def test_trial_changes_nothing_in_a_script_that_prints_its_index(self):
        lines = [
            "with accelerator.main_process_first(): print(accelerator.process_index)",
            "accelerator.wait_for_everyone()",
        ]
        actual = self.train({"# Before training.": "\n".join(lines)}, ranks=1)
        self.assertIn("starts once more as rank 1", actual.output)
        self.assert_identical(actual, self.train())

    @pytest.mark.full
    def test_ranks_with_different_seeds_are_refused(self):
        edits = {"Average()": "Average()\ntorch.manual_seed(accelerator.process_index)"}
        self.assert_fails("torch.manual_seed", edits, ranks=2)

    @pytest.mark.full
    def test_restart_that_draws_fewer_random_numbers_keeps_the_order_of_the_samples(self):
        edits = {"Average()": "Average()\nif not Path('log.jsonl').exists(): torch.rand(1)"}
        self.compare(edits, ranks=1, kills=[kill("forward", 5)])

    @pytest.mark.full
    def test_script_that_loads_its_latest_checkpoint_survives_kills(self):
        edits = {"# Before training.": "if found := list(Path().glob('step_?')): accelerator.load_state(max(found))"}
        self.compare(edits, ranks=1, kills=[kill("forward", 4), kill("update", 8, whole_rank=True)])

    def test_counter_from_the_latest_checkpoint_follows_the_job(self):
        self.compare(LATEST, step_limit(10), ranks=1, kills=[kill("forward", 5)])

    @pytest.mark.full
    def test_counters_in_functions_and_containers_follow_the_job(self):
        function = """
global_step = None
def main():
    done = accelerator.completed_steps
    counts = {"next": done + 1}
    if Path("saved").exists():
        accelerator.load_state("saved")
        done, counts["next"] = 3, 4
    for epoch in accelerator.epochs(range(2)):
        for _, inputs, _ in loader:
            kill_point("forward", done)
            with accelerator.accumulate(model):
                accelerator.backward(model(inputs).mean())
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                done += 1
                counts["next"] += 1
                if done == 3: accelerator.save_state("saved")
    Path("result.json").write_text(json.dumps([done, counts["next"]]))
raise SystemExit(main())"""
        self.assertEqual(
            self.train({"# Before training.": function}, ranks=1, kills=[kill("forward", 4)]).final, [8, 9]
        )

    @pytest.mark.full
    def test_latest_checkpoint_may_be_ahead_of_the_job(self):
        kills = [kill("forward", 7, whole_rank=True), kill("evaluation", 12)]
        self.assertIn("checkpoint's 6 to the job's 0", self.compare(LATEST, ranks=1, kills=kills).output)

    @pytest.mark.full
    def test_latest_checkpoint_may_replace_the_read_of_the_step(self):
        edits = {"accelerator.completed_steps": "0", "for epoch in": "else: accelerator.completed_steps\nfor epoch in"}
        self.compare(LATEST, edits, ranks=2, kills=[kill("forward", 4), kill("forward", 5), kill("forward", 8)])

    @pytest.mark.full
    def test_state_from_the_latest_checkpoint_must_not_overwrite_that_of_the_job(self):
        for change in ("average.count = global_step", "scheduler.step()"):
            with self.subTest(change):
                edits = {"# After loading.": change}
                self.assert_fails("changed the job's restored", LATEST, edits, ranks=1, kills=[kill("forward", 4)])

    @pytest.mark.full
    def test_trigger_of_one_batch_stops_all_ranks(self):
        check = "if 7 in ids: accelerator.set_trigger()\nif stop := accelerator.check_trigger(): break"
        actual = self.compare({"# After the batch.": check, "# After the epoch.": "if stop: break"}, ranks=3)
        self.assertEqual(actual.final["step"], min(step for step, ids in actual.batches if 7 in ids) + 2)
