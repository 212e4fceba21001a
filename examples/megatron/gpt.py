"""A small GPT on bytes of text, in plain Megatron-Core. This file does not use Muster."""

import argparse
import os
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import Path

import torch
import torch.distributed as dist
from megatron.core import dist_checkpointing, parallel_state
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import ChainedOptimizer, OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel.schedules import get_forward_backward_func
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel.random import model_parallel_cuda_manual_seed
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

NUM_TOKENS = 256
SEED = 1234
WEIGHT_DECAY = 0.1

LossFunction = Callable[[Tensor], tuple[Tensor, dict[str, Tensor]]]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--tensor-parallel", type=int, default=1)
    parser.add_argument("--pipeline-parallel", type=int, default=1)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--length", type=int, default=128, help="the number of tokens per sample")
    parser.add_argument("--dropout", type=float, default=0.0)
    parser.add_argument("--batch-size", type=int, default=32, help="the number of samples per step, on all ranks")
    parser.add_argument("--micro-batch-size", type=int, default=4)
    parser.add_argument("--lr", type=float, default=1e-3)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--text", type=Path, default=Path(__file__).parent / "../gpt2/genesis.txt")
    parser.add_argument("--output", type=Path, default=Path("megatron-gpt"), help="the folder for the trained model")
    return parser.parse_args()


def initialize(args: argparse.Namespace) -> None:
    # A rank of Muster sees only its own GPU.
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    dist.init_process_group("nccl")
    parallel_state.initialize_model_parallel(args.tensor_parallel, args.pipeline_parallel)
    seed = SEED + 100 * parallel_state.get_pipeline_model_parallel_rank()
    torch.manual_seed(seed)
    model_parallel_cuda_manual_seed(seed)


def build_model(args: argparse.Namespace) -> DistributedDataParallel:
    config = TransformerConfig(
        num_layers=args.layers,
        hidden_size=args.width,
        num_attention_heads=4,
        hidden_dropout=args.dropout,
        attention_dropout=args.dropout,
        tensor_model_parallel_size=args.tensor_parallel,
        pipeline_model_parallel_size=args.pipeline_parallel,
        bf16=True,
        params_dtype=torch.bfloat16,
        pipeline_dtype=torch.bfloat16,
        finalize_model_grads_func=finalize_model_grads,
    )
    gpt = GPTModel(
        config,
        get_gpt_layer_local_spec(config.num_moe_experts),
        vocab_size=NUM_TOKENS,
        max_sequence_length=args.length,
        pre_process=parallel_state.is_pipeline_first_stage(),
        post_process=parallel_state.is_pipeline_last_stage(),
        pg_collection=ProcessGroupCollection.use_mpu_process_groups(),
    )
    ddp_config = DistributedDataParallelConfig(
        use_distributed_optimizer=True, grad_reduce_in_fp32=True, overlap_grad_reduce=True, overlap_param_gather=True
    )
    model = DistributedDataParallel(config, ddp_config, Float16Module(config, gpt.cuda()))
    config.no_sync_func = model.no_sync
    return model


def build_optimizer(args: argparse.Namespace, model: DistributedDataParallel) -> ChainedOptimizer:
    config = OptimizerConfig(
        lr=args.lr,
        min_lr=args.lr / 10,
        weight_decay=WEIGHT_DECAY,
        clip_grad=1.0,
        bf16=model.config.bf16,
        params_dtype=model.config.params_dtype,
        use_distributed_optimizer=model.ddp_config.use_distributed_optimizer,
        overlap_param_gather=model.ddp_config.overlap_param_gather,
    )
    return get_megatron_optimizer(config, [model])


def build_scheduler(args: argparse.Namespace, optimizer: ChainedOptimizer) -> OptimizerParamScheduler:
    """Return a cosine schedule with a warm-up. Its steps are samples."""
    num_samples = args.steps * args.batch_size
    return OptimizerParamScheduler(
        optimizer,
        init_lr=0.0,
        max_lr=args.lr,
        min_lr=args.lr / 10,
        lr_warmup_steps=num_samples // 10,
        lr_decay_steps=num_samples,
        lr_decay_style="cosine",
        start_wd=WEIGHT_DECAY,
        end_wd=WEIGHT_DECAY,
        wd_incr_steps=num_samples,
        wd_incr_style="constant",
    )


class Samples:
    """Pieces of a text, shuffled in each epoch. As in Megatron's ``GPTDataset``, an index runs through all epochs."""

    def __init__(self, path: Path, length: int) -> None:
        self._windows = torch.tensor(list(path.read_bytes())).unfold(0, length + 1, length)

    def __getitem__(self, index: int) -> Tensor:
        epoch, position = divmod(index, len(self._windows))
        return self._windows[_order(len(self._windows), epoch)[position]]


@lru_cache(maxsize=2)
def _order(num_samples: int, epoch: int) -> Tensor:
    return torch.randperm(num_samples, generator=torch.Generator().manual_seed(SEED + epoch))


def forward_backward(
    args: argparse.Namespace, model: DistributedDataParallel, samples: Samples, indices: range
) -> Tensor | None:
    """Run Megatron's schedule on this rank's share of ``indices``. The last stage returns the mean loss of all."""
    num_replicas = parallel_state.get_data_parallel_world_size()
    own = indices[parallel_state.get_data_parallel_rank() :: num_replicas]
    micro_batches = torch.stack([samples[index] for index in own]).split(args.micro_batch_size)
    results = get_forward_backward_func()(
        forward_step_func=_forward,
        data_iterator=iter(micro_batches),
        model=[model],
        num_microbatches=len(micro_batches),
        seq_length=args.length,
        micro_batch_size=args.micro_batch_size,
        forward_only=False,
    )
    if not results:
        return None
    loss = torch.stack([result["loss"] for result in results]).mean()
    dist.all_reduce(loss, group=parallel_state.get_data_parallel_group())
    return loss / num_replicas


def _forward(micro_batches: Iterator[Tensor], model: DistributedDataParallel) -> tuple[Tensor, LossFunction]:
    windows = next(micro_batches).cuda()
    tokens = windows[:, :-1]
    length = tokens.shape[1]
    positions = torch.arange(length, device="cuda").expand_as(tokens)
    is_masked = torch.ones(1, 1, length, length, dtype=torch.bool, device="cuda").triu(1)
    return model(tokens, positions, is_masked, labels=windows[:, 1:]), _mean_loss


def _mean_loss(token_losses: Tensor) -> tuple[Tensor, dict[str, Tensor]]:
    loss = token_losses.float().mean()
    # Megatron scales the first result in place.
    return loss, {"loss": loss.detach().clone()}


def save_model(model: DistributedDataParallel, folder: Path) -> None:
    """Write the weights as a distributed checkpoint, which Megatron loads in any layout."""
    if dist.get_rank() == 0:
        folder.mkdir(parents=True, exist_ok=True)
    dist.barrier()
    dist_checkpointing.save(model.module.sharded_state_dict(), str(folder))
