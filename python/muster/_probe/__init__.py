"""The part of ``muster check`` that runs inside the training program. The command compares the records of its runs.

- ``probe``: records each step, and kills or ends the program at the planned steps.
- ``values``: short descriptions of values, which are equal if the values are.
- ``variables``: the script's own variables, among which the command looks for the cause of a difference.
- ``split``: gradients that can be compared between different numbers of shards.
"""
