"""Recipes of LLaMA-Factory under ``muster run --adapt``."""

import json

from launcher import MUSTER
from recipe_case import RecipeTest, kill, weights

SFT = {
    "model_name_or_path": "model",
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "lora",
    "lora_rank": 4,
    "dataset": "sft",
    "dataset_dir": ".",
    "template": "alpaca",
    "cutoff_len": 400,
    "output_dir": "out",
    "report_to": "none",
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 1e-3,
    "lr_scheduler_type": "cosine",
    "num_train_epochs": 2,
    "logging_steps": 2,
    "save_steps": 4,
    "plot_loss": True,
    "val_size": 0.25,
    "per_device_eval_batch_size": 2,
    "eval_strategy": "steps",
    "eval_steps": 2,
}
DPO = SFT | {"stage": "dpo", "dataset": "dpo"}


def own_log(folder):
    entries = map(json.loads, (folder / "out/trainer_log.jsonl").read_text().splitlines())
    return [(entry["current_steps"], entry.get("loss"), entry.get("eval_loss")) for entry in entries]


def contents(folder):
    return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in folder.glob("out/**")}


class LlamaFactoryTest(RecipeTest):
    python_variable = "LLAMAFACTORY_PYTHON"
    command = ("llamafactory-cli", "train")
    torchrun_arguments = ("-m", "llamafactory.launcher")

    def test_sft(self):
        self.assert_survives(SFT, self.assert_matches_stock(SFT))

    def test_lora_in_bfloat16_tokenizes_once_and_uses_expandable_segments(self):
        output = self.assert_matches_stock_in_bfloat16(SFT | {"bf16": True, "overwrite_cache": True})
        self.assertEqual(output.count("expandable segments: True"), 2)
        self.assertNotRegex(output, r"\[1\].*Running tokenizer")

    def test_full_fine_tuning_in_bfloat16(self):
        self.assert_matches_stock_in_bfloat16(SFT | {"finetuning_type": "full", "pure_bf16": True})

    def test_sft_on_cpus(self):
        self.assertTrue(weights(self.run_undisturbed(SFT | {"use_cpu": True}, "--nproc=2", "--device=cpu")))

    def test_sft_with_packing(self):
        self.assert_matches_stock(SFT | {"packing": True}, processes=1)

    def test_dpo(self):
        self.assert_survives(DPO, self.assert_matches_stock(DPO))

    def test_dpo_with_a_reference_model(self):
        self.assert_matches_stock(DPO | {"finetuning_type": "full"}, processes=1)

    def test_pretraining(self):
        self.assert_matches_stock(SFT | {"stage": "pt", "cutoff_len": 32})

    def test_reward_model_survives_a_kill_after_a_checkpoint(self):
        recipe = DPO | {"stage": "rm"}
        expected = self.assert_matches_stock(recipe)
        folder = self.project(recipe)
        self.adapt(folder, "--shards=2", kills=[kill("step", 4)])
        self.assert_matches(folder, expected, tolerance=0)
        head = "out/checkpoint-4/value_head.safetensors"
        self.assertEqual((folder / head).read_bytes(), (expected / head).read_bytes())

    def test_own_torchrun_and_log_survive_failures(self):
        recipe = SFT | {"lora_dropout": 0.1, "overwrite_output_dir": True}
        expected = self.run_undisturbed(recipe, "--shards=2")
        folder = self.assert_survives(recipe, expected, FORCE_TORCHRUN="1", NPROC_PER_NODE="2")
        self.assertEqual(own_log(folder), own_log(expected))
        self.adapt(folder, "--fresh", "--nproc=2", kills=[kill("end", 1)])
        self.assert_matches(folder, expected, tolerance=0)
        self.assertEqual(own_log(folder), own_log(expected))

    def test_fsdp2(self):
        settings = {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 2, "reshard_after_forward": True}}
        self.assert_fsdp_matches_stock(
            SFT | {"finetuning_type": "full"} | settings, FSDP_STATE_DICT_TYPE="FULL_STATE_DICT"
        )

    def test_deepspeed(self):
        self.assert_deepspeed_matches_stock(SFT | {"finetuning_type": "full"})

    def test_deepspeed_with_lora_in_bfloat16(self):
        self.assert_deepspeed_layouts_agree(SFT | {"bf16": True})

    def test_check_passes_and_leaves_the_output_folder_unchanged(self):
        folder = self.run_undisturbed(SFT | {"lora_dropout": 0.1})
        before = contents(folder)
        output = self.execute(folder, [MUSTER, "check", "--adapt", "--", *self.command, "tune.yaml"])
        self.assertNotIn("skipped", output)
        self.assertEqual(contents(folder), before)

    def test_unsupported_options_are_named(self):
        zero = {"zero_optimization": {"stage": 2, "offload_optimizer": {"device": "cpu"}}}
        self.assert_refused(SFT | {"deepspeed": zero}, "DeepSpeed's offloading")
        self.assert_refused(DPO | {"pref_bco_weight": 0.5}, "pref_bco_weight")
        self.assert_refused(SFT | {"stage": "kto"}, "stage: kto")
        self.assert_refused(SFT, "Ray", USE_RAY="1")
