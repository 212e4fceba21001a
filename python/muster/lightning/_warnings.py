"""The advice in the warnings of ``muster.Run``, in terms of Lightning's hooks and options."""

ADVICE = {
    "buffer": "this is right for a running mean, but count or sum with torchmetrics or in on_train_batch_end",
    "gradient": "change gradients in on_before_optimizer_step",
    "data": "change parameters in on_train_batch_end",
    "early change": "change them in on_train_batch_end or on_train_epoch_end",
    "attribute": "unless it is a cache, make it a persistent buffer",
}
