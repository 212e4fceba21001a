"""The parts of ``muster check``, ``muster bench`` and ``muster diff`` that run inside the training program.

- ``records``: the file through which a process reports to these commands.
- ``profiler``: times the parts of each step for ``muster bench``.
- ``recorder``: records the values of each step.
- ``probe``: extends it for ``muster check``, and kills or ends the program at the planned steps.
- ``values``: short descriptions of values, which are equal if the values are.
- ``variables``: the script's own variables, among which the command looks for the cause of a difference.
- ``split``: gradients that can be compared between different numbers of shards.
"""
