"""Recipes of Axolotl under ``muster run --adapt``."""

from recipe_case import RecipeTest

# By default, the tool trains in bfloat16, and uses its own kernels for LoRA.
DEFAULTS = {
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
}
SFT = DEFAULTS | {"bf16": False, "fp16": False}
FSDP = {
    "adapter": None,
    "fsdp_version": 2,
    "fsdp_config": {
        "reshard_after_forward": True,
        "auto_wrap_policy": "TRANSFORMER_BASED_WRAP",
        "state_dict_type": "FULL_STATE_DICT",
    },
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
        self.assert_fsdp_matches_stock(PACKING | {"curriculum_sampling": True} | FSDP)

    def test_lora_in_bfloat16(self):
        self.assert_matches_stock_in_bfloat16(DEFAULTS)

    def test_qlora(self):
        quantization = {"adapter": "qlora", "load_in_4bit": True, "optimizer": "paged_adamw_8bit"}
        self.assert_matches_stock_in_bfloat16(DEFAULTS | quantization | {"gradient_checkpointing": True})

    def test_full_fine_tuning_in_bfloat16(self):
        output = self.assert_matches_stock_in_bfloat16(DEFAULTS | {"adapter": None, "optimizer": "adamw_torch_fused"})
        # The tool itself keeps some parameters in float32.
        self.assertIn("training ['torch.bfloat16', 'torch.float32'] on GPU 1", output)

    def test_fsdp2_in_bfloat16(self):
        loading = {"cpu_ram_efficient_loading": True, "activation_checkpointing": True}
        recipe = DEFAULTS | FSDP | {"fsdp_config": FSDP["fsdp_config"] | loading, "optimizer": "adamw_torch_fused"}
        self.assert_matches_stock_in_bfloat16(recipe, "--group-size=2")

    def test_deepspeed(self):
        self.assert_deepspeed_matches_stock(SFT | {"adapter": None})

    def test_deepspeed_with_lora_in_bfloat16(self):
        self.assert_deepspeed_layouts_agree(DEFAULTS)

    def test_unsupported_options_are_named(self):
        zero = {"zero_optimization": {"stage": 3, "offload_param": {"device": "cpu"}}}
        self.assert_refused(SFT | {"deepspeed": zero}, "DeepSpeed's offloading")
        self.assert_refused(SFT | {"balance_labels": True}, "balance_labels")
