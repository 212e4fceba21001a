"""Compares Muster with torchrun on emulated machines whose links are limited.

- ``cases``: the workloads, and the jobs that are compared on each.
- ``job``: runs a job one step at a time. ``hosts`` emulates its machines, and ``latency`` delays their packets.
- ``programs``: the training scripts.
- ``counts``: a second benchmark, which only counts the ``traffic`` of larger clusters.
"""
