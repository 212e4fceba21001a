"""The parts of ``muster replay`` that run inside the training program.

- ``session``: reports the samples of the requested step, and decides where to stop.
- ``debugger``: enters pdb in the user's code.
"""
