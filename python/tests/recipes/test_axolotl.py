"""Recipes of Axolotl under ``muster run --adapt``."""

from recipe_case import RecipeTest

SFT = {
    "base_model": "model",
    "adapter": "lora",
    "lora_r": 4,
    "lora_alpha": 8,
    "lora_target_linear": True,
    "lora_dropout": 0.0,
    "datasets": [{"path": "sft.jsonl", "ds_type": "json", "type": "alpaca"}],
    "dataset_prepared_path": "prepared",
    "dataset_num_proc": 1,
    "sequence_len": 300,
    "output_dir": "out",
    "micro_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 1e-3,
    "optimizer": "adamw_torch",
    # The tool derives the number of steps and the warm-up from the global batch.
    "num_epochs": 2,
    "warmup_ratio": 0.3,
    "logging_steps": 2,
    "save_steps": 4,
    "val_set_size": 0.25,
    "eval_steps": 4,
    "seed": 42,
    # These need a GPU.
    **dict.fromkeys(["bf16", "fp16", *(f"lora_{part}_kernel" for part in ("mlp", "qkv", "o", "embedding"))], False),
}
PACKING = SFT | {"sample_packing": True, "num_epochs": 3}
DPO = SFT | {"rl": "dpo", "datasets": [{"path": "dpo.jsonl", "split": "train", "type": "chatml.prompt_pairs"}]}


class AxolotlTest(RecipeTest):
    python_variable = "AXOLOTL_PYTHON"
    command = ("axolotl", "train")
    torchrun_arguments = ("-m", "axolotl.cli.train")

    def test_sft(self):
        folder = self.assert_survives(SFT, self.assert_matches_stock(SFT))
        self.assertIn("total_train_batch_size: 8", (folder / "out/README.md").read_text())
        self.assertEqual((folder / "out/debug.log").read_text().count("Model successfully saved"), 1)

    def test_packing_matches_stock(self):
        # The stock sampler shuffles with the global generator, which has another state under Muster.
        for processes in (1, 2):
            self.assert_matches_stock(PACKING | {"curriculum_sampling": True}, processes)

    def test_shuffled_packing_with_dropout_survives_failures(self):
        recipe = PACKING | {"lora_dropout": 0.1}
        self.assert_survives(recipe, self.run_undisturbed(recipe, "--shards=2"))

    def test_dpo(self):
        self.assert_matches_stock(DPO, processes=1)
        # On several processes, TRL pools the tokens of their batches for these, and miscounts an epoch's last round.
        pooled = ("entropy", "logits/", "mean_token_accuracy", "num_tokens")
        self.assert_survives(DPO, self.assert_matches_stock(DPO, pooled=pooled))

    def test_fsdp2(self):
        wrapping = {"auto_wrap_policy": "TRANSFORMER_BASED_WRAP", "state_dict_type": "FULL_STATE_DICT"}
        settings = {"fsdp_version": 2, "fsdp_config": {"reshard_after_forward": True, **wrapping}}
        self.assert_fsdp_matches_stock(PACKING | {"adapter": None, "curriculum_sampling": True} | settings)

    def test_unsupported_options_are_named(self):
        zero = {"zero_optimization": {"stage": 3}}
        self.assert_refused(SFT | {"deepspeed": zero}, "ZeRO stage 3 with .*fsdp_version: 2.*after_forward: true")
        self.assert_refused(SFT | {"balance_labels": True}, "balance_labels")
