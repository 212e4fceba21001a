"""An unchanged Transformers script that uses its processes: `ranks_script.py VARIATION...`."""

import os
import sys

import torch
import torch.distributed as dist
from kills import kill_point
from transformers import Trainer, TrainingArguments

VARIATIONS = sys.argv[1:]
if "predicts" in VARIATIONS or "needs_first" in VARIATIONS:
    position = int(os.environ["RANK"])
    count = int(os.environ["WORLD_SIZE"])
    assert position == 0 or "needs_first" not in VARIATIONS, "only rank 0 can start"
if "earlier" in VARIATIONS:
    # The job's record says that a release without the view has started it.
    sys.modules["_muster_startup.process_view"].view.shows_processes = False
accumulation = 4 // int(os.environ.get("WORLD_SIZE", 1))
options = {"use_cpu": True, "report_to": "none", "save_strategy": "no", "disable_tqdm": True, "optim": "sgd"}
sizes = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": accumulation, "num_train_epochs": 2}
args = TrainingArguments("out", learning_rate=0.1, max_grad_norm=0, remove_unused_columns=False, **options, **sizes)
generator = torch.Generator().manual_seed(0)
rows = [
    {"x": x, "labels": torch.randint(-1, 3, (2,), generator=generator)}
    for x in torch.randn(32, 2, 4, generator=generator)
]
for row in rows:
    row["labels"][row["labels"] < 0] = -100
torch.manual_seed(7 + (dist.get_rank() if "reads_rank" in VARIATIONS else 0))
dist.barrier()


class Model(torch.nn.Linear):
    def forward(self, x, labels, **kwargs):
        return super().forward(x)


class Cursor(torch.utils.data.Dataset):
    """Returns its rows in turn, whatever the index."""

    position = 0

    def __len__(self):
        return len(rows)

    def __getitem__(self, index):
        self.position = (self.position + 1) % 13
        return rows[self.position]


class Divided(torch.utils.data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return rows[2 * index + args.process_index]


class OwnLoss(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        kill_point("forward", self.state.global_step, self.is_world_process_zero())
        assert dist.is_initialized()
        assert dist.get_rank() == args.process_index == self.accelerator.process_index
        assert dist.get_world_size() == args.world_size == self.accelerator.num_processes
        logits = model(**inputs)
        if "logs_gathered" in VARIATIONS:
            self.accelerator.gather_for_metrics(logits.mean()).mean().item()
        if "gathers" in VARIATIONS:
            logits = logits - self.accelerator.gather(logits).mean()
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), inputs["labels"].flatten(), reduction="sum")
        # Each process has another weight, so the result shows which rank a batch has had.
        factor = dist.get_world_size() * (1 + dist.get_rank())
        return loss / num_items_in_batch * factor


def take_own_rows(batch):
    return torch.utils.data.default_collate(batch[dist.get_rank() :: dist.get_world_size()])


datasets = {
    "cursor": Cursor,
    "divided": Divided,
    "sliced": lambda: rows[int(os.environ["LOCAL_RANK"]) :: args.world_size],
}
dataset = next((datasets[name]() for name in VARIATIONS if name in datasets), rows)
validation = rows[dist.get_rank() :: 2] if "sliced_validation" in VARIATIONS else None
collator = take_own_rows if "collated" in VARIATIONS else None
args.dataloader_num_workers = int("collated" in VARIATIONS)
trainer = OwnLoss(Model(4, 3), args, data_collator=collator, train_dataset=dataset, eval_dataset=validation)
output = trainer.train()
dist.barrier()
if dist.get_rank() == 0:
    torch.save({"steps": output.global_step, **trainer.model.state_dict()}, "result")
if "predicts" in VARIATIONS:
    print(f"rank {position} of {count} predicts")
    torch.save(rows[position::count], "predictions")
dist.destroy_process_group()
if "twice" in VARIATIONS:
    trainer.train()
