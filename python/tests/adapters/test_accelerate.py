"""Compares `muster.accelerate` in one process with as many stock processes as it has shards."""

import pytest
from accelerate_case import RANDOM_LAYERS, AccelerateTest, loader_option, option, step_limit

STREAM = """
class Rows(torch.utils.data.IterableDataset):
    def __iter__(self): return iter(rows[:28])
    def __len__(self): return 28
loader = DataLoader(Rows(), batch_size=2)
"""
DDP = "accelerate.DistributedDataParallelKwargs(find_unused_parameters=True, broadcast_buffers=False)"
OVERRIDES = """
class Base(accelerate.Accelerator): pass
class Accelerator(Accelerator, Base): pass
def observe(cls, name):
    original = getattr(cls, name)
    setattr(cls, name, lambda *args, **kwargs: record("calls", name) or original(*args, **kwargs))
observe(accelerate.Accelerator, "clip_grad_norm_")
observe(Base, "save_state")
observe(Base, "init_trackers")
observe(Accelerator, "backward")
accelerator = """


def numbers(value):
    if isinstance(value, dict):
        return numbers(list(value.values()))
    return [number for item in value for number in numbers(item)] if isinstance(value, list) else [value]


def resume_from(folder):
    return {"# Before training.": f"accelerator.load_state('{folder}')"}


class StockTest(AccelerateTest):
    def assert_close(self, actual, expected):
        # The float32 gradients are added in a different order.
        for ours, theirs in zip(numbers(actual), numbers(expected), strict=True):
            self.assertAlmostEqual(ours, theirs, delta=1e-5)

    def compare(self, *edits, shards=2):
        actual = self.train(*edits, shards=shards)
        expected = self.train_stock(*edits, processes=shards)
        self.assertEqual(sorted(actual.batches), sorted(expected.batches))
        self.assert_close([actual.log, actual.epochs, actual.final], [expected.log, expected.epochs, expected.final])
        self.assertEqual(actual.warnings, [])
        return actual

    def test_samples_schedule_clipping_and_collectives_match_with_an_uneven_last_step(self):
        actual = self.compare(shards=3)
        self.assertEqual((actual.final["step"], actual.final["metrics"]["ids"]), (12, list(range(39, 50))))

    @pytest.mark.full
    def test_loaders_match(self):
        for edits in (
            {"batch_size=2": "batch_size=2, drop_last=True, num_workers=1"},
            {"shuffle=True": "shuffle=True, generator=torch.Generator().manual_seed(7)"},
            {"shuffle=True": "sampler=torch.utils.data.WeightedRandomSampler(range(1, 40), 21)"},
            {"loader = DataLoader(rows[:39], batch_size=2, shuffle=True)": STREAM},
            loader_option("use_seedable_sampler=True, data_seed=5"),
            loader_option("split_batches=True") | {"batch_size=2": "batch_size=6", "batch_size=3": "batch_size=4"},
            loader_option("even_batches=False") | {"rows[39:]": "rows[38:]"},
        ):
            with self.subTest(edits):
                self.compare(edits)

    @pytest.mark.full
    def test_one_shard_matches_a_plain_process(self):
        self.compare(loader_option("use_seedable_sampler=True"), shards=1)

    @pytest.mark.full
    def test_loop_without_accumulate_matches_up_to_a_step_limit(self):
        edits = {"steps=2": "steps=1", "with accelerator.accumulate(model)": "if True"}
        self.assertEqual(self.compare(edits, step_limit(13)).final["step"], 13)

    @pytest.mark.full
    def test_scheduler_that_steps_once_per_epoch_matches(self):
        edits = {"scheduler.step()": "", "# After the epoch.": "scheduler.step()"}
        self.compare(edits, option("step_scheduler_with_optimizer=False"))

    @pytest.mark.full
    def test_options_of_the_process_group_and_the_project_are_accepted(self):
        project = {"accelerator = ": "project = accelerate.utils.ProjectConfiguration('.')\naccelerator = "}
        self.compare(
            project, option("project_config=project, kwargs_handlers=[accelerate.InitProcessGroupKwargs('gloo')]")
        )

    @pytest.mark.full
    def test_unused_parameters_match(self):
        edits = {
            "average = ": "model[0].spare = nn.Parameter(torch.ones(1))\naverage = ",
            "cpu=True": f"cpu=True, kwargs_handlers=[{DDP}]",
        }
        self.assert_close(self.train(edits, shards=2).final, self.train_stock(edits, processes=2).final)

    @pytest.mark.full
    def test_autocast_matches(self):
        # In later steps, rounding to bfloat16 would amplify the differences.
        edits = {"loss = F.": "record('dtypes', str((inputs @ inputs.T).dtype))\nloss = F."}
        actual = self.compare(edits, option("mixed_precision='bf16'"), step_limit(1))
        self.assertEqual(set(actual.dtypes), {"torch.bfloat16"})

    @pytest.mark.full
    def test_checkpoints_load_in_both_directions(self):
        adam = {"SGD(model.parameters(), 0.2, momentum=0.9)": "AdamW(model.parameters(), 0.01)"}
        stock = self.train_stock(adam)
        ours = self.train(adam, resume_from(stock.folder / "step_6"))
        self.assert_close(ours.final, stock.final)
        only_evaluates = {"range(3)": "()", 'kill_point("after"': 'metrics = evaluate()\nkill_point("after"'}
        loaded = self.train_stock(adam, resume_from(ours.folder / "step_12"), only_evaluates)
        self.assertEqual(loaded.final["weights"], ours.final["weights"])


class CustomizationTest(AccelerateTest):
    def test_handlers_without_a_communication_hook_are_accepted(self):
        others = "accelerate.AutocastKwargs(), accelerate.GradScalerKwargs(), accelerate.ProfileKwargs()"
        self.assertEqual(self.train(option(f"kwargs_handlers=[{DDP}, {others}]")).warnings, [])

    def test_overrides_and_patches_are_called(self):
        calls = self.train({"accelerator = ": OVERRIDES}).calls
        self.assertEqual(set(calls), {"clip_grad_norm_", "save_state", "init_trackers", "backward"})


class CheckpointTest(AccelerateTest):
    def test_checkpoint_of_another_number_of_processes_is_named(self):
        folder = self.train(shards=2).folder / "step_9"

        def warnings(*edits, shards):
            return "".join(self.train(resume_from(folder), *edits, shards=shards).warnings)

        self.assertRegex(warnings(shards=5), "2 processes.*--shards 2")
        self.assert_fails("pass shards=2 to the Accelerator. If the change", resume_from(folder), shards=None)
        # Without a record, the scheduler shows the number, or else the files of the generators do.
        (folder / "muster.json").write_text('{"step": 9, "epoch": 1, "step_in_epoch": 4}')
        self.assertIn("--shards 2", warnings(shards=1))
        self.assertEqual(warnings(shards=2), "")
        no_schedule = option("step_scheduler_with_optimizer=False") | {"scheduler.step()": ""}
        self.assertIn("does not show how many", warnings(no_schedule, shards=1))
        (folder / "random_states_1.pkl").touch()
        self.assertIn("--shards 2", warnings(no_schedule, shards=1))

    def test_load_state_continues_in_the_middle_of_an_epoch(self):
        expected = self.train(RANDOM_LAYERS)
        skips = {"in loader:": "in accelerator.skip_first_batches(loader, 4 if epoch == 1 else 0):"}
        actual = self.train(RANDOM_LAYERS, resume_from(expected.folder / "step_6"), skips)
        self.assertEqual((actual.final, actual.epochs), (expected.final, expected.epochs[1:]))
        self.assertEqual(actual.log, [entry for entry in expected.log if entry[0] > 6])

    def test_automatic_names_keep_the_newest_checkpoints(self):
        project = "accelerate.utils.ProjectConfiguration('.', automatic_checkpoint_naming=True, total_limit=2)"
        folder = self.train(option(f"project_config={project}")).folder / "checkpoints"
        self.assertEqual({path.name for path in folder.iterdir()}, {"checkpoint_2", "checkpoint_3"})
