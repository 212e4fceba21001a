"""Finds out which Python objects a program changes during training.

Whatever is reachable from a run's objects and changes is either saved or named in a warning. This package finds the
changes. ``_adapter.attributes`` saves them for a trainer. In a plain loop, ``_loop.variables`` saves the numbers, and
``_checks.unsaved`` names the rest.

- ``graph``: the kinds of values, and how to reach the values inside them. ``exclusions`` lists what is left out.
- ``owners``: the objects whose attributes are watched. ``script`` finds the variables of the user's script.
- ``digests``: checksums of whole values. ``samples`` are cheaper, and find most changes earlier.
- ``scanner``: compares the owners' attributes with those of the last scan. ``schedule`` says when it compares in full.
- ``findings``: the warning. ``clocks`` recognizes clock readings, which it leaves out.
- ``variables``: the variables around a plain loop. ``watch`` finds their changes, and ``contents`` describes them.
- ``influence``: whether their values reach a gradient. It replaces them with ``stand_ins``.
- ``generators``: the states of random number generators. ``iterators``: the positions of iterators.
"""
