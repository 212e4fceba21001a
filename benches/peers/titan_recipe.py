"""torchtitan's recipe for Llama 3 8B, changed only where the stand-in needs it, for ``benches/titan.py``.

Each process prints its measurements after each step, and saves its launches.
"""

# torchtitan is not in the environment that has the types.
# mypy: allow-subclassing-any

import json
import os
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import gpu_standin
import torch
from gpu_standin import kernels
from launch_trace import Trace
from torch import Tensor
from torchtitan.components import data
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.models.common.attention.attention import InnerAttention
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.models.llama3 import llama3_8b

SEQUENCE_LENGTH = 8192
SETTINGS = json.loads(os.environ["TITAN_SETTINGS"])


class FlashAttention(InnerAttention):
    """PyTorch's fused causal attention. The recipe's own reads the lengths of the documents, which have no values."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config: Config) -> None:
        super().__init__()

    def forward(self, q: Tensor, k: Tensor, v: Tensor, *, scale: float | None = None, **_: object) -> Tensor:
        q, k, v = (each.transpose(0, 1)[None] for each in (q, k, v))
        result = torch.nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True, scale=scale, enable_gqa=True)
        return result[0].transpose(0, 1)


def llama() -> Any:
    config = llama3_8b(SEQUENCE_LENGTH)
    config.parallelism.data_parallel_replicate_degree = SETTINGS["num_groups"]
    config.parallelism.data_parallel_shard_degree = SETTINGS["group_size"]
    config.model.layers = config.model.layers[: SETTINGS["num_layers"]]
    for layer in config.model.layers:
        layer.attention.inner_attention = FlashAttention.Config()
    # The stand-in has neither Triton nor CUDA graphs.
    config.model.local_compile.regions = []
    config.training.disable_accelerator_graphs = True
    # All processes start at once, on few cores.
    config.comm.init_timeout_seconds = config.comm.train_timeout_seconds = 3600
    config.metrics.loggers = []

    config.hf_assets_path = SETTINGS["data"]
    files = {"data_files": f"{SETTINGS['data']}/corpus.jsonl"}
    source = data.HuggingFaceRandomAccessSource.Config(path="json", split="train", load_dataset_kwargs=files)
    documents = replace(DATASETS["c4_test"], source=source)
    config.dataloader = data.GrainDataLoader.Config(dataset=data.ConcatThenSplitPackingConfig(dataset=documents))
    _measure_steps()
    if "muster" in sys.modules:
        _omit_weights_from_files()
    return config


def _omit_weights_from_files() -> None:
    """Leave tensors without values out of the files through which the first group passes on its initial weights.

    They would take 32 GB of host memory in each group. No later step writes such a file.
    """
    from muster._groups import files

    model_entries = files._model_entries

    def entries_with_values(*arguments: Any) -> dict[str, Any]:
        entries = model_entries(*arguments)
        return {name: entry for name, entry in entries.items() if not kernels._has_no_values(entry.values)}

    vars(files).update(_model_entries=entries_with_values)
    setattr(files.StateReader, "_finish", lambda _: None)  # noqa: B010


def _measure_steps() -> None:
    trace = Trace(SETTINGS["group_size"])
    trace.install()
    optim_step = TrainingEngine.optim_step

    def measured_step(engine: Any) -> Any:
        trace.add("update", "optim_step")
        result = optim_step(engine)
        step = engine.num_completed_steps
        Path(SETTINGS["launches"], f"{step}-{os.getpid()}.json").write_text(json.dumps(trace.take()))
        trace.resume()
        measurements = {
            "pid": os.getpid(),
            "step": step,
            "allocated_bytes": torch.cuda.max_memory_allocated(),
            "reserved_bytes": torch.cuda.max_memory_reserved(),
            "waits": gpu_standin.counters()["waits"],
            "cpu_s": time.process_time(),
        }
        os.write(1, f"\nmeasured {json.dumps(measurements)}\n".encode())
        return result

    TrainingEngine.optim_step = measured_step
