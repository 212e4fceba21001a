"""A user's recipe: one of torchtitan's debug models with local text. ``OPTIONS`` has the fields of ``Options``."""

import copy
import json
import os
from dataclasses import dataclass, replace

import probes
import torch
import torch.nn.functional as F
from torchtitan.components import data
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.components.validator import Validator
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.distributed.local_compile import LocalCompileConfig
from torchtitan.models.common.attention.attention import InnerAttention
from torchtitan.models.common.attention.cp_attention import UlyssesInnerAttention
from torchtitan_recipes.tests.models.deepseek_v3 import deepseek_v3_debugmodel
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

OPTIONS = json.loads(os.environ["OPTIONS"])
MODELS = {"llama": llama3_debugmodel, "deepseek": deepseek_v3_debugmodel}
LENGTH = 64


class PlainAttention(InnerAttention):
    """Causal attention without Triton or fused kernels, which the stand-in cannot run."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q, k, v, *, scale=None, enable_gqa=False, **_):
        probes.on_forward(self, q)
        q, k, v = (each.transpose(0, 1)[None] for each in (q, k, v))
        result = F.scaled_dot_product_attention(q, k, v, is_causal=True, scale=scale, enable_gqa=enable_gqa)
        return result[0].transpose(0, 1)


class UlyssesAttention(UlyssesInnerAttention, PlainAttention):
    """torchtitan's context parallelism around that attention."""

    @dataclass(kw_only=True, slots=True)
    class Config(UlyssesInnerAttention.Config, PlainAttention.Config):
        pass


class CompileWithoutInductor(LocalCompileConfig):
    @staticmethod
    def _compile(reference, **options):
        def backend(graph, inputs):
            probes.note("compile")
            return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

        return torch.compile(reference, **options | {"backend": backend, "options": None})


def _loader(name):
    kind = data.HuggingFaceStreamingSource if OPTIONS["is_streaming"] else data.HuggingFaceRandomAccessSource
    source = kind.Config(path="json", split="train", load_dataset_kwargs={"data_files": f"{OPTIONS['data']}/{name}"})
    # Padding gives each micro-batch another number of tokens.
    packing = data.ConcatThenSplitPackingConfig if OPTIONS["is_streaming"] else data.FirstFitPackingConfig
    return data.GrainDataLoader.Config(dataset=packing(dataset=replace(DATASETS["c4_test"], source=source)))


def _shrink(model, parallelism):
    layers = model.layers
    model.layers = [copy.deepcopy(layers[index % len(layers)]) for index in range(OPTIONS["num_layers"])]
    attention = UlyssesAttention if parallelism.context_parallel_degree > 1 else PlainAttention
    for layer in model.layers:
        owner = layer.attention
        if hasattr(owner.inner_attention, "inner_attention"):
            owner = owner.inner_attention
        owner.inner_attention = attention.Config()
    model.local_compile = CompileWithoutInductor(regions=model.local_compile.regions if OPTIONS["compiles"] else [])


def training():
    parallelism = ParallelismConfig(**OPTIONS["parallelism"])
    # torchtitan refuses context parallelism until the attention has been replaced.
    initial = replace(parallelism, context_parallel_degree=1)
    config = MODELS[OPTIONS["model"]](seq_len=LENGTH, parallelism=initial, attn_backend="flex")
    config.parallelism = parallelism
    _shrink(config.model, parallelism)
    config.hf_assets_path = OPTIONS["data"]
    config.dataloader = _loader("corpus.jsonl")
    config.validator = Validator.Config(freq=2, steps=2, dataloader=_loader("held_out.jsonl"))
    config.checkpointer = CheckpointManager.Config(interval=4, last_save_model_only=False, **OPTIONS["checkpointer"])
    config.training.num_tokens_per_microbatch_per_dp_rank = LENGTH
    config.training.num_tokens_per_train_step = OPTIONS["tokens_per_step"]
    config.training.steps = OPTIONS["num_steps"]
    # The stand-in cannot capture a graph.
    config.training.disable_accelerator_graphs = not OPTIONS["has_graphs"]
    config.precision.param_dtype = OPTIONS["dtype"]
    config.metrics.disable_color_printing = True
    config.metrics.loggers = [probes.TraceLogger.Config()]
    config.debug.seed = 1
    return config


def seed():
    """Save the initial weights, which would otherwise depend on the layout."""
    config = training()
    config.create_seed_checkpoint = True
    config.checkpointer.last_save_model_only = True
    config.validator = None
    return config


probes.install(watches_buckets=OPTIONS["watches_buckets"])
