"""Installs the stand-in in each Python process of a machine that ``gpu_standin.variables`` describes."""

import gpu_standin

gpu_standin.install()
