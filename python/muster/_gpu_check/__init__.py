"""Checks PyTorch programs on this machine's GPUs, for ``muster doctor --pytorch``.

``main`` runs the ``checks``, and writes their ``report``. Each check starts one of the ``programs`` through
``commands``, so this process holds no GPU memory.
"""
