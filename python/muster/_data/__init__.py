"""The training data. Any rank can read any shard of any step, and gets the same samples.

- ``phases``: the calls of ``Run.steps``, and the run's position in them. Each phase has one source.
- ``sources``: one class for each kind of data, with a common interface.
- ``samples``, ``loader`` and ``stream``: the sample order of a dataset, of a ``DataLoader`` and of sequential data.
- ``bypass``: whether a loader's own iteration changes its batches. If so, ``iterated`` is its source, which runs that
  iteration through ``own_iteration``. ``loader_parts`` finds what it wraps, and ``loader_state`` what it remembers.
- ``generators`` and ``generator_search``: the random generators that the data owns.
- ``preview``: reads samples for the checks before training.
- ``prefetch``: the processes that read ahead. ``transfer`` passes their batches to the training process.
"""
