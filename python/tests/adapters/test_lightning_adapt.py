"""`muster run --adapt` gives an unchanged Lightning script the meaning that it has under DDP."""

import json
from pathlib import Path

import pytest
import torch
from launch_plans import planned
from lightning.pytorch.plugins import TorchCheckpointIO
from lightning.pytorch.strategies import DDPStrategy, FSDPStrategy
from lightning_case import LightningTest, Tagger
from script_runner import ScriptRunner
from torch.utils.data import DataLoader, IterableDataset

SCRIPT = Path(__file__).with_name("lightning_unchanged.py")


class ScriptTest(LightningTest):
    def train(self, *flags, ranks=1, kills=(), package="lightning.pytorch", code=0, script=(SCRIPT,), **options):
        folder = self.folder()
        arguments = [*script, json.dumps(options)]
        flags = [*flags, "--detect-ms=20000"]
        outcome = ScriptRunner("torchmetrics").run(folder, arguments, ranks, flags, kills, PACKAGE=package)
        self.output = outcome.output
        self.assertEqual((outcome.code, outcome.num_kills), (code, len(kills)), self.output)
        return None if code else torch.load(folder / "result")

    def assert_matches_stock(self, flags=("--shards=2",), ranks=1, processes=2, **options):
        expected = self.train("--torchrun", "--max-restarts=0", ranks=processes, **options)
        actual = self.train("--adapt", *flags, ranks=ranks, **options)
        # The float32 gradients and logged values are added in another order.
        torch.testing.assert_close(actual, expected, atol=2e-6, rtol=2e-6)
        self.assertNotIn("warning:", self.output)

    def test_subclass_matches_ddp(self):
        self.assert_matches_stock()

    @pytest.mark.full
    def test_cli_with_limits_and_a_custom_sampler_matches_ddp(self):
        self.assert_matches_stock(ranks=2, entry="cli", sampler="reversed", limit_train_batches=3, limit_val_batches=2)
        self.assertEqual(self.output.count("before the trainer"), 1)

    @pytest.mark.full
    def test_hydra_with_pytorch_lightning_and_its_own_distributed_sampler_matches_ddp(self):
        options = {"sampler": "distributed", "accumulate_grad_batches": 1, "val_check_interval": 0.5}
        self.assert_matches_stock(ranks=2, entry="hydra", package="pytorch_lightning", **options)

    @pytest.mark.full
    def test_loader_with_its_own_iteration_matches_ddp_through_a_kill(self):
        kills = [{"point": "forward", "step": 4, "only_first": True, "whole_rank": False}]
        expected = self.train("--torchrun", "--max-restarts=0", ranks=2, centers=True)
        actual = self.train("--adapt", ranks=2, kills=kills, centers=True)
        # The float32 gradients and logged values are added in another order.
        torch.testing.assert_close(actual, expected, atol=2e-6, rtol=2e-6)

    @pytest.mark.full
    def test_one_shard_matches_one_ddp_process(self):
        self.assert_matches_stock(["--shards=1"], processes=1, devices=1)

    @pytest.mark.full
    def test_replica_groups_match_one_larger_mesh(self):
        pytest.importorskip("lightning.pytorch.strategies.model_parallel")
        groups = SCRIPT.parents[1] / "groups"
        options = {"script": [groups / "fsdp_lightning.py", "stock"], "layout": [4, 1]}
        expected = self.train("--torchrun", "--max-restarts=0", ranks=4, **options)
        flags = ["--adapt", "--shards=2", "--group-size=2"]
        self.train(*flags, ranks=2, code=1, **options)
        self.assertRegex(self.output, "all_reduce at .* would reach only one of the replica groups")
        actual = self.train(*flags, ranks=2, sums_in_step=False, **options)
        for result in (actual, expected):
            # `validate` runs in one group, whose sampler pads less.
            result["logs"].pop()
        torch.testing.assert_close(actual, expected, atol=2e-6, rtol=2e-6)

    @pytest.mark.full
    def test_kills_change_nothing(self):
        kills = [{"point": "forward", "step": step, "only_first": True, "whole_rank": False} for step in (1, 4)]
        options = {"dropout": 0.2, "sampler": "reversed"}
        expected = self.train("--adapt", "--shards=2", **options)
        torch.testing.assert_close(self.train("--adapt", ranks=2, kills=kills, **options), expected, atol=0, rtol=0)

    @pytest.mark.full
    def test_fabric_is_refused(self):
        self.train("--adapt", entry="fabric", code=1)
        self.assertIn("--adapt does not support Lightning Fabric", self.output)


class OptionTest(LightningTest):
    def setUp(self):
        super().setUp()
        self.enterContext(planned(adapted_replicas=2))

    def test_other_number_of_devices_is_refused_unless_the_shards_are_chosen(self):
        for devices in ("auto", -1, 2, "2", "1,3", [0, 1]):
            self.trainer(devices=devices, strategy="ddp_find_unused_parameters_true")._launch_mode.begin_fit()
        # A trainer that only predicts has no global batch.
        self.trainer(devices=4, num_nodes=2, strategy="ddp_spawn")
        self.assertEqual(self.messages, [])
        options = {"devices": 4, "num_nodes": 2, "strategy": "ddp_spawn", "max_steps": 1}
        with self.assertRaisesRegex(SystemExit, "is 8, .* --fresh --shards 8, or pass --shards 2"):
            self.fit(Tagger(), **options)
        for reason in ("has_explicit_shards", "has_checkpoint"):
            self.messages.clear()
            with planned(adapted_replicas=2, **{reason: True}):
                self.fit(Tagger(), **options)
            (message,) = [message for message in self.messages if "devices" in message]
            self.assertIn("--shards 8", message)

    def test_script_for_one_device_is_scaled_with_a_warning(self):
        self.fit(Tagger(), devices=1, max_steps=1)
        warning, batch = self.messages
        self.assertIn("devices x num_nodes is 1", warning)
        self.assertRegex(batch, r"in 2 shards of \d+, as in Lightning with world_size=2")

    def test_strategy_keeps_its_plugins(self):
        plugin = TorchCheckpointIO()
        self.assertIs(self.trainer(strategy=DDPStrategy(checkpoint_io=plugin)).strategy.checkpoint_io, plugin)

    def test_unsupported_features_are_refused_by_name(self):
        class Custom(DDPStrategy):
            def configure_ddp(self):
                pass

        class Stream(IterableDataset):
            def __iter__(self):
                yield 1

        class Gathering(Tagger):
            def training_step(self, batch):
                return self.all_gather(self(batch)[0], sync_grads=True).mean()

        for pattern, options in {
            "ddp_comm_hook": {"strategy": DDPStrategy(ddp_comm_hook=print)},
            "Custom.configure_ddp": {"strategy": Custom()},
            "ModelParallelStrategy.*--group-size.*reshard_after_forward=False": {"strategy": "deepspeed_stage_2"},
            "stage_3.*reshard_after_forward=True": {"strategy": "deepspeed_stage_3"},
            "FSDPStrategy.*reshard_after_forward=True": {"strategy": FSDPStrategy()},
            "FSDPStrategy.*reshard_after_forward=False": {"strategy": FSDPStrategy(sharding_strategy="SHARD_GRAD_OP")},
            "use_distributed_sampler": {"use_distributed_sampler": False},
            "IterableDataset.*--shards 1": {"train": DataLoader(Stream())},
            "all_gather in training_step": {"module": Gathering()},
        }.items():
            with self.subTest(pattern), self.assertRaisesRegex(SystemExit, f"^error: .*{pattern}.*without --adapt$"):
                self.fit(**{"module": Tagger(), **options})
