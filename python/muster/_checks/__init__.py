"""Warnings and refusals for loops whose results depend on the number of shards, or would change after a restart.

The checks only observe the loop, and never change its results.

- ``warnings``: prints each warning once.
- ``monitor``: watches the models and the backward passes. ``loss_graph`` analyzes a loss for it,
  ``gradient_changes`` and ``parameter_changes`` measure what the inner loop changes, and ``schedulers`` finds those
  that are not saved.
- ``unsaved``: names the attributes that change, but are not saved. ``variables`` does so for the loop's own numbers.
- ``averages``: recognizes a moving average of the weights.
- ``duplicates``: notices if shards get the same data, and ``own_data`` if that comes from the loop's own iterator.
  ``repeats`` tells both from chance.
- ``hash_order``: names a set whose order differs between plain ``python`` and a rank.
- ``devices``: warns about avoidable copies from a GPU, and about code that is recompiled for it.
- ``megatron``: refuses the objects of Megatron-Core whose state would be lost.
- ``versions``: warns about untested versions of PyTorch and of frameworks.
"""
