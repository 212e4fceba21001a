"""Logs each step to MLflow, W&B and TensorBoard: from a plain loop, a Transformers trainer or a Lightning trainer.

Arguments: the kind of loop, and the number of steps. The first rank's program is killed in step 3, and the whole first
rank in step 5.
"""

import os
import signal
import sys
from pathlib import Path

import mlflow
import muster
import torch
import wandb
from muster._plan import launch_plan
from torch.utils.tensorboard import SummaryWriter

KIND = sys.argv[1]
NUM_STEPS = int(sys.argv[2])
DATA = [{"x": torch.full((2,), index / 16)} for index in range(16)]


def kill_once(num_completed, is_first):
    marker = Path(f"killed-{num_completed}")
    if is_first and num_completed in (2, 4) and not marker.exists():
        marker.touch()
        if num_completed == 4:
            # The name of the rank's socket has its process id.
            os.kill(int(launch_plan().socket.split("-")[2]), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def plain():
    model = Model(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, shards=2)
    if run.is_first:
        wandb.init(project="tests", config={"steps": NUM_STEPS})
        mlflow.set_experiment("tests")
        mlflow.start_run()
        mlflow.log_params({"steps": NUM_STEPS})
    writers = []
    run.on_first(lambda: writers.append(SummaryWriter()))
    for step in run.steps(DATA, batch_size=4, count=NUM_STEPS):
        kill_once(run.step, run.is_first)
        for batch in step:
            model(**batch)["loss"].backward()
        optimizer.step()
        if run.is_first:
            wandb.log({"loss": 1.0})
            mlflow.log_metric("loss", 1.0, step=run.step + 1)
            writers[-1].add_scalar("loss", 1.0, run.step + 1)


def transformers():
    from muster.transformers import Trainer
    from transformers import TrainerCallback, TrainingArguments

    class Kills(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            kill_once(state.global_step, state.is_world_process_zero)

    options = {"logging_steps": 1, "save_strategy": "no", "per_device_train_batch_size": 4, "use_cpu": True}
    arguments = TrainingArguments("out", max_steps=NUM_STEPS, report_to=["mlflow", "wandb", "tensorboard"], **options)
    Trainer(Model(2, 1), arguments, train_dataset=DATA, callbacks=[Kills()]).train()


def lightning():
    from lightning.pytorch import LightningModule, loggers
    from muster.lightning import Trainer

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model(2, 1)

        def training_step(self, batch, _):
            kill_once(self.global_step, self.trainer.is_global_zero)
            loss = self.model(**batch)["loss"]
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trackers = [loggers.TensorBoardLogger("."), loggers.MLFlowLogger(), loggers.WandbLogger()]
    trainer = Trainer(max_steps=NUM_STEPS, logger=trackers, log_every_n_steps=1, enable_checkpointing=False, shards=2)
    trainer.fit(Module(), torch.utils.data.DataLoader(DATA, batch_size=4))


globals()[KIND]()
