"""The training state, and its layout in the host's shared memory.

- ``state``: the whole state. Start here.
- ``weights``, ``buffers`` and ``optimizers``: its tensors. ``optimizer_slots`` finds those of an optimizer, by
  stepping an ``optimizer_copy``, and ``sharding`` divides them among ranks.
- ``optimizer_restart``: refuses an optimizer whose updates a restart would change.
- ``optimizer_modes`` and ``moving_average``: support for code that swaps other values into the weights.
- ``tables``: the tensors of which a step writes only some rows. ``large_buffers`` notices changes to buffers.
- ``bitsandbytes``: adjustments for that library's layers and paged optimizers.
- ``object_area`` and ``journal``: its Python objects.
- ``appendix``: the values that may differ between ranks, such as the loop's ``variables`` and ``extra_states``.
- ``snapshot``: the copy of a rank's part for a checkpoint. ``upload`` loads a large state in pieces.
- ``protection``: undoes an evaluation's changes to the weights.
- ``settings``: hyperparameters that have changed when a run resumes.
- ``experiment``: the record of what the run trains. ``fingerprints`` summarizes its data and weights.
- ``structure``: changes to a model that the state cannot hold.
- ``export``: ``.safetensors`` files.
"""
