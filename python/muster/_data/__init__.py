"""The training data. Any rank can read any shard of any step, and gets the same samples.

- ``phases``: the calls of ``Run.steps``, and the run's position in them. Each phase has one source.
- ``sources``, ``sequential`` and ``stream_source``: one class for each kind of data, with a common interface.
- ``samples`` and ``loader``: the sample order of a dataset and of a ``DataLoader``. ``sampler_replay`` reproduces
  that of a sampler that keeps state.
- ``stream``: a position in sequential data. A ``reader`` reaches it through an ``opener``, which seeks if it can, or by
  ``skipping``. ``libraries`` has their own ways to seek, and ``rehearsal`` tries a takeover at the start,
  in ``isolation``.
- ``bypass``: whether a loader's own iteration changes its batches. If so, ``iterated`` is its source, which runs that
  iteration through ``own_iteration``. ``loader_parts`` finds what it wraps, and ``loader_state`` what it remembers.
- ``generators`` and ``generator_search``: the random generators that the data owns.
- ``contents``: copies and digests of samples.
- ``preview``: reads samples for the checks before training.
- ``prefetch``: the processes that read ahead. ``transfer`` passes their batches to the training process.
"""
