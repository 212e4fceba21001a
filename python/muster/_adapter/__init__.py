"""The common parts of the adapters, which run a framework's trainer as a ``muster.Run`` loop.

An adapter is a subpackage such as ``muster.lightning``. It does the following.

1. On import, it calls ``_checks.versions.warn_if_untested``.
2. Before any costly setup, it calls ``require_ranks`` from ``muster._host.relaunch``.
3. It wraps the trainer's counters and callbacks in an object with a ``state_dict``, which must be equal on all ranks.
   An ``attributes.AttributeTracker`` saves the plain attributes of the model, the callbacks and the data.
4. It passes that object, the model and the optimizer to a ``run.AdapterRun``, and calls the trainer's hooks in a loop
   over its steps. To divide validation among the ranks, it implements ``muster._loop.evaluation.Evaluator``.
5. Before each inner loop, it describes its batches in a ``splitting.Splitting``. The run measures whether they can be
   split, with ``split_effect``, ``constant_noise`` and ``rollback``.

``process_count``, ``divided_data`` and ``divided_work`` refuse a program that needs other processes than its job has.
``model_sums`` answers the sums over processes in a framework's own losses.

An adapter's run changes the loop through ``muster._loop.hooks``, and overrides none of its methods.

A trainer chooses a ``LaunchMode`` when it is constructed. That class, in the adapter's ``_mode`` module, has all that
``--adapt`` and ``--group-size`` change, so the other modules do not ask the launch plan for those options.

In a replica group, the ``_group_*`` modules subclass those parts, with the help of ``groups``. They need a recent
PyTorch, so they are imported only there.
"""

import muster._training  # noqa: F401 (skipped by the package if muster.client was imported first)
