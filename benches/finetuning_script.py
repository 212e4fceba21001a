"""Fine-tune distilgpt2 on random tokens, and print the times of each step. ``finetuning.py`` runs this script."""

import argparse
import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
import transformers
from step_reports import report_steps
from torch import Tensor, nn

NUM_RANKS = 2
NUM_TOKENS = 64


class Clock:
    """Prints when each step ends, how long this process spent in forward and backward passes, and its CPU time."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._compute_s = 0.0
        self._waited_s = 0.0

    def on_backward(self, start: float, step: int, is_first: bool) -> None:
        """Record a micro-batch of ``step``, or kill this process if that was requested."""
        self._compute_s += time.monotonic() - start
        marker = Path(self._options.folder, "killed")
        if step == self._options.kill_at and not is_first and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step(self, step: int) -> None:
        """Print a line for ``finetuning.py``."""
        if self._options.turns:
            self._wait_for_turn(self._options.turns, step)
        now = time.monotonic() - self._waited_s
        os.write(1, f"\nclock {os.getpid()} {step} {now} {self._compute_s} {time.process_time()}\n".encode())
        self._compute_s = 0.0

    def _wait_for_turn(self, folder: Path, step: int) -> None:
        """Stop the clock until the other job has run a step, or has exited. The baseline goes first."""
        start = time.monotonic()
        job = "baseline" if self._options.baseline else "muster"
        with (folder / f"{job}-{step}").open("a") as finished:
            finished.write(".")
        awaited = folder / (f"muster-{step}" if job == "baseline" else f"baseline-{step + 1}")
        awaited.touch()
        while awaited.stat().st_size < NUM_RANKS and step < self._options.steps and not (folder / "exit").exists():
            time.sleep(0.01)
        self._waited_s += time.monotonic() - start


def build_model(method: str) -> Any:
    model = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2").train()
    if method == "lora":
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=8, fan_in_fan_out=True, task_type="CAUSAL_LM"))
    return model


def reserve_heap_as_muster_does(model: nn.Module) -> None:
    """Give DDP the part of Muster's allocator settings that is not in the environment.

    Call this after the first step. Before it, the optimizer's state would fill the reserve.
    """
    from muster._tensors.memory import reserve_heap

    reserve_heap(parameter for parameter in model.parameters() if parameter.requires_grad)


def with_loop(model: nn.Module, tokens: Tensor, options: argparse.Namespace) -> None:
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 1e-5, fused=True)
    clock = Clock(options)
    if options.system == "muster":
        import muster

        run = muster.Run(model, optimizer)
        for step in run.steps(tokens, batch_size=options.batch_size, epochs=1):
            for batch in step:
                start = time.monotonic()
                model(batch, labels=batch).loss.backward()
                clock.on_backward(start, run.step + 1, run.is_first)
            optimizer.step()
            clock.on_step(run.step + 1)
        return
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    for index, rows in enumerate(tokens.split(options.batch_size)):
        batch = rows.chunk(NUM_RANKS)[torch.distributed.get_rank()]
        optimizer.zero_grad()
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        if index == 0:
            reserve_heap_as_muster_does(model)
        clock.on_step(index + 1)
    # Gloo can hang in its destructor, and a process that exits early would fail its peer.
    torch.distributed.barrier()
    os._exit(0)


def with_trainer(model: nn.Module, tokens: Tensor, options: argparse.Namespace) -> None:
    clock = Clock(options)
    batch_size = options.batch_size
    if options.system == "muster":
        import muster.transformers

        base: Any = muster.transformers.Trainer
        if options.one_shard_per_rank:
            os.environ["MUSTER_GLOBAL_BATCH_SIZE"] = str(batch_size)
            batch_size //= NUM_RANKS
    else:
        base = transformers.Trainer
        batch_size = batch_size // NUM_RANKS

    class TimedTrainer(base):
        def training_step(self, *args: Any, **kwargs: Any) -> Tensor:
            start = time.monotonic()
            loss = super().training_step(*args, **kwargs)
            clock.on_backward(start, self.state.global_step + 1, self.is_world_process_zero())
            return loss

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if options.system == "ddp" and state.global_step == 1:
                reserve_heap_as_muster_does(model)
            clock.on_step(state.global_step)

    arguments = transformers.TrainingArguments(
        options.folder,
        per_device_train_batch_size=batch_size,
        num_train_epochs=1,
        learning_rate=1e-5,
        use_cpu=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    dataset = [{"input_ids": row, "labels": row} for row in tokens]
    TimedTrainer(model, arguments, train_dataset=dataset, callbacks=[Callback()]).train()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=["muster", "ddp"])
    parser.add_argument("api", choices=["loop", "trainer"])
    parser.add_argument("method", choices=["full", "lora"])
    parser.add_argument("--folder", required=True)
    parser.add_argument("--batch-size", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--kill-at", type=int)
    parser.add_argument("--turns", type=Path)
    parser.add_argument("--baseline", action="store_true")
    parser.add_argument("--one-shard-per-rank", action="store_true")
    parser.add_argument("--report-steps", action="store_true", help="for finetuning_speed.py")
    options = parser.parse_args()
    torch.manual_seed(0)
    torch.set_num_threads(1)
    model = build_model(options.method)
    if options.report_steps:
        report_steps(model.get_input_embeddings())
    tokens = torch.randint(model.config.vocab_size, (options.steps * options.batch_size, NUM_TOKENS))
    (with_loop if options.api == "loop" else with_trainer)(model, tokens, options)


if __name__ == "__main__":
    main()
