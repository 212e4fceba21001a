"""Gives this process, and all that it starts, the GPUs of the stand-in."""

import gpu_standin

gpu_standin.start_machine()
