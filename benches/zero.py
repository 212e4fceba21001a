"""Compare `muster run --adapt` with DeepSpeed on two CPU processes.

    python benches/zero.py MUSTER DEEPSPEED memory
    python benches/zero.py MUSTER DEEPSPEED llamafactory CONFIG...

DEEPSPEED is a folder with the deepspeed package, which Muster's runs do not see. `llamafactory` needs that tool's
interpreter, and `python/tests/recipes` in PYTHONPATH.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

import torch
from report.tables import format_header, format_row
from safetensors.torch import load_file

PROGRAM = str(Path(__file__).resolve().with_name("peers") / "zero_program.py")
GROUP = ("--group-size=2",)
TIMEOUT_S = 600

MEMORY_ARGUMENTS = (
    "--use_cpu --bf16 --report_to none --save_strategy no --max_steps 6 --per_device_train_batch_size 1"
    " --gradient_accumulation_steps 2 --output_dir out --deepspeed zero.json"
)
RECIPE = {
    "model_name_or_path": "model",
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "full",
    "dataset": "sft",
    "dataset_dir": ".",
    "template": "alpaca",
    "output_dir": "out",
    "report_to": "none",
    "use_cpu": True,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 1e-3,
    "weight_decay": 0.1,
    "lr_scheduler_type": "cosine",
    "warmup_steps": 2,
    "max_steps": 8,
    "logging_steps": 1,
    "save_steps": 8,
}


class Launchers:
    """Runs the program in a folder, and returns its output."""

    def __init__(self, muster: str, deepspeed: str) -> None:
        self._muster = muster
        self._deepspeed = deepspeed

    def deepspeed(self, folder: Path, arguments: Sequence[str]) -> str:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        variables = {"PYTHONPATH": self._deepspeed, "DS_ACCELERATOR": "cpu", "ZERO_REFERENCE": "1"}
        return _run([*torchrun, "--nproc-per-node=2", PROGRAM, *arguments], folder, variables)

    def muster(self, folder: Path, arguments: Sequence[str], options: Sequence[str]) -> str:
        launcher = [self._muster, "run", "--adapt", "--nproc=2", "--detect-ms=20000", *options]
        return _run([*launcher, "--", sys.executable, PROGRAM, *arguments], folder, {"MUSTER_STATE": f"{folder}/state"})


def _run(command: list[str], folder: Path, variables: dict[str, str]) -> str:
    paths = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    common = {"PYTHONPATH": os.pathsep.join(paths), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    environment = os.environ | common | {"HF_HOME": f"{folder}/cache", "HF_HUB_OFFLINE": "1"} | variables
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    output = result.stdout + result.stderr
    if result.returncode:
        sys.exit(f"{' '.join(command)} has failed:\n{output[-8000:]}")
    return output


def compare_memory(launchers: Launchers, root: Path) -> None:
    print("Peak heap bytes per parameter, on the fuller of two processes.\n")
    print(format_header("ZeRO stage", "DeepSpeed", "--group-size 2"))
    arguments = ["memory", *MEMORY_ARGUMENTS.split()]
    for stage in (1, 2, 3):
        folder = root / f"stage-{stage}"
        folder.mkdir()
        # The default buckets are larger than this model.
        buckets = ("reduce_bucket_size", "allgather_bucket_size", "stage3_prefetch_bucket_size", "sub_group_size")
        limits = ("stage3_max_live_parameters", "stage3_max_reuse_distance")
        config = {
            **dict.fromkeys(("train_micro_batch_size_per_gpu", "gradient_accumulation_steps"), "auto"),
            "bf16": {"enabled": True},
            "zero_optimization": {"stage": stage, **dict.fromkeys((*buckets, *limits), 500_000)},
        }
        (folder / "zero.json").write_text(json.dumps(config))
        outputs = [
            launchers.deepspeed(folder, arguments),
            launchers.muster(folder, arguments, [*GROUP, "--no-shadows"]),
        ]
        peaks = [max(map(float, re.findall(r"measured (\S+) bytes", output))) for output in outputs]
        print(format_row(stage, *peaks), flush=True)


def create_project(folder: Path, config: Path) -> Path:
    recipe_files = import_module("recipe_files")
    folder.mkdir(parents=True)
    recipe_files.write_model(folder / "model")
    recipe_files.write_data(folder)
    (folder / "tune.yaml").write_text(json.dumps(RECIPE | {"deepspeed": str(config.resolve())}))
    return folder


def weights(folder: Path) -> torch.Tensor:
    tensors = load_file(folder / "model.safetensors")
    return torch.cat([tensors[name].flatten() for name in sorted(tensors)])


def losses(folder: Path) -> torch.Tensor:
    history = json.loads((folder / "out/trainer_state.json").read_text())["log_history"]
    return torch.tensor([entry["loss"] for entry in history if "loss" in entry], dtype=torch.float64)


def compare_llamafactory(launchers: Launchers, root: Path, configs: Sequence[Path]) -> None:
    print("The largest differences from DeepSpeed.\n")
    print(format_header("file", "layout", "update", "weight", "loss", "identical after a kill"))
    arguments = ["llamafactory", "tune.yaml"]
    for config in configs:
        stock = create_project(root / config.name / "stock", config)
        launchers.deepspeed(stock, arguments)
        if not any(stock.glob("out/checkpoint-*/global_step*")):
            sys.exit("the reference run has not used DeepSpeed")
        expected = weights(stock / "out")
        update = (expected - weights(stock / "model")).abs().max()
        for layout, options in {"replicas": (), "group": GROUP}.items():
            adapted = create_project(root / config.name / layout, config)
            launchers.muster(adapted, arguments, options)
            killed = create_project(root / config.name / f"{layout}-killed", config)
            (killed / "kill").touch()
            launchers.muster(killed, arguments, options)
            if (killed / "kill").exists():
                sys.exit("the planned kill has not happened")
            actual = weights(adapted / "out")
            differences = [update, (actual - expected).abs().max(), (losses(adapted) - losses(stock)).abs().max()]
            is_identical = torch.equal(weights(killed / "out"), actual)
            print(format_row(config.name, layout, *(f"{each:.1e}" for each in differences), is_identical), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath, help="the binary")
    parser.add_argument("deepspeed", type=os.path.abspath, help="a folder with the deepspeed package")
    parser.add_argument("comparison", choices=["memory", "llamafactory"])
    parser.add_argument("configs", nargs="*", type=Path, metavar="CONFIG", help="a DeepSpeed configuration")
    options = parser.parse_args()
    launchers = Launchers(options.muster, options.deepspeed)
    with tempfile.TemporaryDirectory() as root:
        if options.comparison == "memory":
            compare_memory(launchers, Path(root))
        else:
            compare_llamafactory(launchers, Path(root), options.configs)


if __name__ == "__main__":
    main()
