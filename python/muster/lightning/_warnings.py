"""The advice in the warnings of ``muster.Run``, in terms of Lightning's hooks and options."""

_NO_SPLIT_ADVICE = "keep batches whole, with as many shards as accumulate_grad_batches"

ADVICE = {
    "weights": f'return {{"loss": loss, "loss_denominator": n}} from training_step, or {_NO_SPLIT_ADVICE}',
    "sum": f"use a mean, or {_NO_SPLIT_ADVICE}",
    "nonlinear": f"use a mean of per-sample losses, or {_NO_SPLIT_ADVICE}",
    "mixing": _NO_SPLIT_ADVICE,
    "batch norm": f"use GroupNorm or LayerNorm, or {_NO_SPLIT_ADVICE}",
    "buffer": "this is right for a running mean, but count or sum with torchmetrics or in on_train_batch_end",
    "gradient": "change gradients in on_before_optimizer_step",
    "data": "change parameters in on_train_batch_end",
    "early change": "change them in on_train_batch_end or on_train_epoch_end",
    "attribute": "unless it is a cache, make it a persistent buffer",
}
