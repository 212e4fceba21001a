"""Tests that `muster.accelerate` reports options and loops whose results would be wrong."""

from accelerate_case import AccelerateTest, loader_option, option


class ErrorsTest(AccelerateTest):
    def assert_all_fail(self, *cases):
        for message, edits in cases:
            with self.subTest(edits):
                self.assert_fails(message, edits)

    def test_unsupported_options_are_refused_by_name(self):
        hook = "accelerate.DistributedDataParallelKwargs(comm_hook=accelerate.DDPCommunicationHookType.FP16)"
        self.assert_all_fail(
            ("support FSDP (fsdp_plugin)", option("fsdp_plugin=object()")),
            ("support FP8", option("mixed_precision='fp8'")),
            ("support DDP communication hooks", option(f"kwargs_handlers=[{hook}]")),
            ("support use_stateful_dataloader", loader_option("use_stateful_dataloader=True")),
            ("support DistributedSampler", {"shuffle=True": "sampler=torch.utils.data.DistributedSampler(rows, 1, 0)"}),
        )
        self.assert_fails("support DeepSpeed (ACCELERATE_USE_DEEPSPEED)", ACCELERATE_USE_DEEPSPEED="true")

    def test_methods_that_would_not_be_called_are_refused_by_name(self):
        patch = "accelerate.Accelerator.backward = lambda *_: None"
        base = "class Base(accelerate.Accelerator): gather = lambda *_: 0\nclass Accelerator(Accelerator, Base): pass"
        self.assert_all_fail(
            ("Accelerator.backward (from the script)", {"# Before training.": patch}),
            ("Base.gather (from the script)", {"accelerator = ": f"{base}\naccelerator = "}),
        )

    def test_new_job_must_load_before_reading_its_step(self):
        self.assert_fails("only after load_state", {"for epoch in": "accelerator.load_state('old')\nfor epoch in"})

    def test_counter_of_batches_is_named(self):
        edits = {"global_step += 1": "", "# After the batch.": "global_step += 1"}
        (warning,) = self.train(edits).warnings
        self.assertIn("global_step counts the batches that this process has computed", warning)

    def test_patience_counter_that_starts_like_the_step_trains(self):
        edits = {"# Before training.": "waited = 0", "average.step()": "waited = (waited + 1) % 3"}
        self.assertEqual(self.train(edits).warnings, [])

    def test_epochs_must_come_from_the_accelerator_in_order(self):
        self.assert_all_fail(
            ("for epoch in accelerator.epochs", {"accelerator.epochs": "iter"}),
            ("consecutive integers", {"range(3)": "[0, 2]"}),
        )

    def test_state_that_would_be_lost_or_depend_on_the_ranks_is_an_error(self):
        draws = {"# Before training.": "own = torch.Generator()", "# Before the batch.": "torch.rand(1, generator=own)"}
        self.assert_all_fail(
            ("register_for_checkpointing(average)", {"accelerator.register_for_checkpointing(average)": ""}),
            ("Average changes with every batch", {"# After the batch.": "average.step()"}),
            (
                "copies changes during training",
                {"# Before training.": "copies = [torch.zeros(2)]", "average.step()": "copies[0] += 1"},
            ),
            ("draws random numbers from own", draws),
            ("after the job's state was restored", {"# After the epoch.": "accelerator.load_state('step_3')"}),
        )

    def test_loops_that_assume_a_fixed_number_of_batches_are_errors(self):
        modulo = {
            "steps=2": "steps=1",
            "ids, inputs, labels in loader": "index, (ids, inputs, labels) in enumerate(loader)",
            "optimizer.zero_grad()": "",
            "optimizer.step()": "if index % 2: optimizer.step(); optimizer.zero_grad()",
        }
        self.assert_all_fail(
            ("Accumulating by `step % k`", modulo),
            ("no effect without accumulate", {"with accelerator.accumulate(model)": "if True"}),
            ("without calling accelerator.backward", {"# Before the batch.": "continue"}),
            ("used before accelerator.backward", {"# Before the batch.": "accelerator.sync_gradients"}),
            ("called twice for one batch", {"# After the batch.": "accelerator.backward(loss)"}),
            ("left in the middle of a step", {"# After the batch.": "break"}),
            ("continues after a `break`", {"# After the batch.": "if global_step == 2: break"}),
            (
                "second prepared loader",
                {"ids, inputs, labels in loader": "(ids, inputs, labels), _ in zip(loader, validation)"},
            ),
        )

    def test_values_that_differ_from_those_of_stock_processes_warn(self):
        edits = {
            "# Before training.": "best = 9.0\nprint(accelerator.process_index)",
            "ids, inputs, labels in loader": "index, (ids, inputs, labels) in enumerate(loader)",
            "# Before the batch.": "print(accelerator.gather(ids), index / len(loader))",
            "# After the epoch.": "best = accelerator.reduce(loss).item() / accelerator.num_processes",
        }
        warnings = "\n".join(self.train(edits).warnings)
        for text in (
            "process_index is 0",
            "index counts the batches",
            "len(loader)",
            "only this rank's value",
            "divided by num_processes",
        ):
            self.assertIn(text, warnings)
