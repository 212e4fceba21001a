"""The backend of a program that shards its model across a replica group (``muster run --group-size``).

A replica group is a torchrun world that holds one copy of the model. A member's *position* is its rank there, and a
*column* is the members at one position of all groups. A group computes a shard as one *slice* for each coordinate of
the data mesh. Data sources, seeds and results treat a slice as they treat a shard without groups.

- ``membership``: joins the group. ``first_group``: the side effects that only one group performs.
- ``backend`` and ``connection``: the rank's commands. ``step`` and ``evaluation``: those that run the program's code.
- ``slices``: the division of the data. ``counting``: the counts of a step that no earlier one has announced.
- ``accumulator``, ``loss_scaling``, ``sums``, ``results`` and ``gradients``: computing the mean gradient.
- ``buffers``: the shards' changes to buffers. ``ddp`` and ``gathers``: a program's own data parallelism.
- ``column``: runs the all-reduce of ``_reduction`` between groups. ``buckets`` and ``overlap`` give it the gradients.
- ``state``, ``own_state`` and ``saving``: what is saved.
- ``layout``, ``files``, ``file_format``, ``hashing`` and ``export``: how it is saved.
- ``shadows`` and ``host_copy``: the copies to the rank's memory, which run beside training.
- ``support``, ``agreement`` and ``identity``: the checks within a group, and against a saved state.
- ``ordered_sums``: keeps groups with different topologies identical. ``probe``: records for ``muster check``.
- ``members`` and ``fsdp``: messages within the group, and access to FSDP.
"""
