"""Counts what grows with the number of ranks in a job of PyTorch programs, for docs/internals/scale-counts.md.

A thousand PyTorch processes do not fit on one machine, so each section counts in another way:

- ``jobs`` runs whole jobs on a few ranks, which shows the growth of every count. ``sockets`` reads the kernel's.
- ``store`` has a rank's real key-value store serve 1,024 threads.
- ``members`` forks the members of one large replica group.
- ``one-program`` gives one program the messages and files of 1,024 ranks.

The scripts of these sections are in ``programs``.
"""
