"""The two loops behind ``muster.Run``.

- ``outer``: the loop over steps, which executes the actions that the host requests. Start here.
- ``step``: the inner loop, over the micro-batches that this process computes in one step.
- ``evaluation``: evaluation between steps, divided among the ranks.
- ``identity``: refuses to continue the saved state of another experiment.
- ``first_rank``: the side effects that only rank 0 performs.
"""
