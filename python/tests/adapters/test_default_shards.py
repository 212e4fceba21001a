"""Tests resuming a job whose default number of shards has changed."""

import pytest
from transformers_case import TransformersTest


@pytest.mark.full
class DefaultShardsTest(TransformersTest):
    def test_job_keeps_its_shards_with_smaller_batches_unless_it_starts_over(self):
        folder = self.folder()
        args = {"eval_strategy": "no", "save_strategy": "no", "max_steps": 2}
        self.train(folder, ranks=1, args=args)
        args.update(max_steps=4, per_device_eval_batch_size=2)
        args.update(per_device_train_batch_size=2, gradient_accumulation_steps=4)
        self.assertIn("in 2 shards", self.train(folder, ranks=1, args=args).output)
        self.assertIn("in 4 shards", self.train(folder, ranks=1, options=["--fresh"], args=args).output)
