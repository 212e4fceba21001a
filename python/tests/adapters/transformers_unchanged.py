"""A Transformers script that does not import Muster. Its argument is JSON with the parameters of ``main``."""

import json
import sys

import torch
import transformers
from kills import kill_point


class Kills(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        kill_point("step", state.global_step, state.is_world_process_zero)


class Subclass(transformers.Trainer):
    def __init__(self, factor, resume, **options):
        transformers.Trainer.__init__(self, **options)
        self.factor = factor
        self.resume = resume

    def train(self):
        return super().train(resume_from_checkpoint=self.resume)

    def compute_loss(self, model, inputs, num_items_in_batch):
        loss = self.factor * model(**inputs, num_items_in_batch=num_items_in_batch).loss
        return loss * self.args.world_size if self.args.average_tokens_across_devices else loss


class SummedMeans(Subclass):
    """The stock trainer adds up these losses over the accumulated batches, and averages them over the processes."""

    def compute_loss(self, model, inputs, num_items_in_batch=None):
        return model(**inputs).loss


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def main(trainer="Subclass", dropout=0.0, stream=False, resume=None, **changes):
    settings = {"num_train_epochs": 2, "per_device_train_batch_size": 2, "optim": "sgd", "learning_rate": 0.1}
    settings |= {"logging_steps": 1, "save_steps": 3, "report_to": "none", "disable_tqdm": True, **changes}
    args = transformers.TrainingArguments("out", use_cpu=True, **settings)
    args.gradient_accumulation_steps = 4 // args.world_size
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, attention_dropout=dropout, **sizes))
    # The numbers of labels differ, and each epoch ends with an incomplete batch, round and step.
    rows = [
        {"input_ids": tokens, "labels": tokens.masked_fill(torch.arange(12) <= index % 11, -100)}
        for index, tokens in enumerate(torch.randint(16, (25, 12)))
    ]
    dataset = Stream(rows[:24]) if stream else rows
    trainer = globals()[trainer](2, resume, model=model, args=args, train_dataset=dataset, callbacks=[Kills()])
    trainer.train()
    print("after training", flush=True)
    if args.should_save:
        kill_point("end", 0)
        logs = [each for each in trainer.state.log_history if "loss" in each]
        torch.save([model.state_dict(), logs], "result")


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
