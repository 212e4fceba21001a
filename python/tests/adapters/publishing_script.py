"""Trains with the Transformers trainer, rotates its checkpoints in ``out``, and pushes them to the Hub."""

import huggingface_hub
import torch
import transformers
from muster.transformers import Trainer


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}


assert huggingface_hub.model_info("team/base").id == "team/base"
torch.manual_seed(0)
rows = [{"x": x, "labels": x.sum()} for x in torch.randn(16, 4)]
saving = {"save_steps": 1, "save_total_limit": 1, "push_to_hub": True, "hub_model_id": "team/model"}
arguments = transformers.TrainingArguments("out", max_steps=4, report_to="tensorboard", use_cpu=True, **saving)
trainer = Trainer(Model(4, 1), arguments, train_dataset=rows)
trainer.train()
trainer.push_to_hub()
