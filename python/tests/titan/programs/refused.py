"""Constructs one unsupported trainer after another, and prints each refusal."""

from dataclasses import dataclass
from functools import reduce

import recipe
from torchtitan.components.data.balancing import GlobalBalancer
from torchtitan.components.optim import EMA
from torchtitan.components.validator import Validator
from torchtitan.config import Configurable
from torchtitan.models.common.moe.moe import BatchWiseLoadBalanceLoss
from torchtitan.models.kimi_k2_7.qk_clip import QKClipFlexInnerAttention
from torchtitan.observability.sdc_replayer import SDCReplayer
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine


class OwnEngine(TrainingEngine):
    pass


class OwnTrainer(Trainer):
    engine_cls = OwnEngine


class OwnValidator(Validator):
    @dataclass(kw_only=True, slots=True)
    class Config(Validator.Config):
        pass

    def validate(self, model_parts, step):
        pass


def changed(path, value):
    """Return the recipe with one other value. The numbers in ``path`` are indices."""
    config = recipe.training()
    *owners, name = path.split(".")
    owner = reduce(lambda parent, key: parent[int(key)] if key.isdigit() else getattr(parent, key), owners, config)
    setattr(owner, name, value)
    return config


def attempt(name, construct, *args, **kwargs):
    try:
        construct(*args, **kwargs)
    except SystemExit as refusal:
        print(f"refused {name}: {refusal}", flush=True)


SETTINGS = {
    "optim.ema": EMA.Config(decays=[0.9]),
    "sdc_replayer": SDCReplayer.Config(),
    "dist_moe_runtime": Configurable.Config(),
    "create_seed_checkpoint": True,
    "parallelism.fsdp_enable_cpu_offloading": True,
    "parallelism.data_parallel_shard_degree": 3,
    "training.num_tokens_per_train_step": 129,
    "comm.backend": "fake",
    "dataloader.balancer": GlobalBalancer.Config(),
    "dataloader.repeat": False,
    "validator": OwnValidator.Config(steps=1),
    "model.layers.1.feed_forward.router.aux_loss": BatchWiseLoadBalanceLoss.Config(coeff=1e-3, num_experts=8),
    "model.layers.0.attention.inner_attention.inner_attention": QKClipFlexInnerAttention.Config(),
}

for path, value in SETTINGS.items():
    attempt(path, Trainer, changed(path, value))
config = recipe.training()
attempt("engine_cls", OwnTrainer, config)
options = {"model_config": config.model, "precision": config.precision, "max_num_documents": None, "output_dir": "."}
attempt("engine", TrainingEngine, config, **options)
