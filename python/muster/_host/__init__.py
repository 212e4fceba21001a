"""The host of a training program, and the process's other surroundings.

The host owns the memory that holds the training state, and tells the program what to compute next. It is normally the
Muster rank process that started the program. Under plain ``python``, an in-process substitute takes its place.

- ``rank``: the protocol, and both kinds of host.
- ``tree``: the order in which every host sums gradients.
- ``numerics``: the fingerprint with which ranks check that they compute alike.
- ``relaunch``: asks for a new start if this process was started as the wrong kind of program.
- ``state_folder``: the user's state directory.
- ``console``: keeps Muster's messages and progress apart from the program's progress bars.
- ``libraries``: which modules are the user's own.
- ``startup``: the package that a rank loads before the script, which handles exits and prompts.
- ``seeds``: the seeds that the script has set.
- ``polling``: the pauses of a wait that polls. ``python/boot`` links to it.
- ``progress``: tells the rank that a stream is being skipped.
- ``signals`` and ``local_rank``: changes to the process that ``import muster`` makes under a rank.
"""
