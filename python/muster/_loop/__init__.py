"""The two loops behind ``muster.Run``, and their backends.

- ``outer``: the loop over steps, which carries out the ``actions`` of its backend. Start here.
- ``step``: the inner loop, over the micro-batches that this process computes in one step.
- ``backend``: the interface to a rank. ``host``, ``resident`` and ``muster._groups.backend`` implement it.
- ``handshake``: lets the host choose between the first two.
- ``context``: the data that the loops and the backend share. It includes an adapter's ``hooks``.
- ``evaluation``: evaluation between steps, divided among the ranks.
- ``spikes``: asks the rank whether to skip an update.
- ``identity``: refuses to continue the saved state of another experiment. ``repetition`` refuses other inputs.
- ``variables``: saves the script's variables, as ``variable_changes`` records them. ``forgotten`` refuses those that
  training needs, but that are not saved. ``handover`` passes those of rank 0 to its successor.
- ``first_rank``: the side effects that only rank 0 performs. The other ranks can wait for it at a ``barrier``.
"""
