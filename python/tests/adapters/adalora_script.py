"""Fine-tunes with AdaLoRA, whose importance scores are in an object of PEFT, and with a subclass that has a counter."""

import hashlib

import torch
import transformers
from kills import kill_point
from muster.transformers import Trainer
from peft import AdaLoraConfig, get_peft_model

NUM_STEPS = 12


class Allocation(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        kill_point("begin", state.global_step)

    def on_optimizer_step(self, args, state, control, model, **_):
        model.base_model.update_and_allocate(state.global_step)


class Annealing(Trainer):
    step = 0

    def log(self, *arguments):
        self.step += 1
        super().log(*arguments)

    def compute_loss(self, *arguments, **options):
        return super().compute_loss(*arguments, **options) / (1 + self.step)


torch.manual_seed(0)
sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
base = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=40, initializer_range=0.2, **sizes))
config = AdaLoraConfig(task_type="CAUSAL_LM", init_r=6, target_r=2, tinit=1, tfinal=2, total_step=NUM_STEPS)
model = get_peft_model(base, config)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(40, (8 * NUM_STEPS, 6))]
quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True}
arguments = transformers.TrainingArguments(
    "out", max_steps=NUM_STEPS, learning_rate=0.02, logging_steps=2, use_cpu=True, **quiet
)
Annealing(model, arguments, train_dataset=rows, callbacks=[Allocation()], shards=1).train()
weights = torch.nn.utils.parameters_to_vector(model.parameters())
print("RESULT", hashlib.sha256(weights.detach().numpy()).hexdigest())
