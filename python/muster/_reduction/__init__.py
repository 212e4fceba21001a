"""The path from the gradient of each shard to the mean that the optimizers see.

- ``vector``: a gradient as consecutive values, whichever tensors hold them.
- ``gradients``: moves each ``.grad`` into a ``gradient_area``, and sets it from the mean afterwards.
- ``sparse``: the gradients that travel as rows instead. ``buffer_changes`` combines the shards' changes to buffers.
- ``counters``: the buffers whose increases are summed over the shards.
- ``exchange``: turns the areas of all shards into their mean, either through the host or among the programs.
- ``lazy_area``: the area of a job without master weights.
- ``tied_weights``: saves memory in the backward pass.
- ``overlap``: the rules for sending gradients during the backward pass, on a ``worker`` thread. ``host_overlap`` sends
  them to the rank.

The other modules apply only if the state stays on a device, so that the programs reduce among themselves. Replica
groups share those from ``group`` on.

- ``link_search``: finds the machine that makes the process group fail.
- ``resident``: executes the rank's commands.
- ``area_pool``: the areas of the partial sums. A ``compact_area`` saves memory with half-precision parameters.
- ``offloading``: decides when those move to host memory.
- ``group``: the ``torch.distributed`` group. ``gloo`` and ``nccl`` make its backends safe to abort, and
  ``nccl_machine`` adds one for each machine.
- ``all_reduce``: the all-reduce in a fixed order. ``device_overlap`` starts it during the backward pass.
- ``wire_format``: decides which of its buckets travel in 16 bits. ``summary``: the norm and the digest of its result.
- ``schedule``: plans its transfers and additions, first within each machine. ``reducer`` carries them out.
"""
