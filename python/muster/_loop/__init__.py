"""The two loops behind ``muster.Run``, and their backends.

- ``outer``: the loop over steps, which carries out the ``actions`` of its backend. Start here.
- ``step``: the inner loop, over the micro-batches that this process computes in one step.
- ``backend``: the interface to a rank. ``host``, ``resident`` and ``muster._groups.backend`` implement it.
- ``handshake``: lets the host choose between the first two.
- ``context``: the data that the loops and the backend share. It includes an adapter's ``hooks``.
- ``evaluation``: evaluation between steps, divided among the ranks.
- ``identity``: refuses to continue the saved state of another experiment.
- ``variables``: saves the script's variables. ``forgotten`` refuses those that training needs, but that are not saved.
- ``first_rank``: the side effects that only rank 0 performs.
"""
