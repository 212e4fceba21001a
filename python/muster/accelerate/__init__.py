"""A fault-tolerant replacement for the ``Accelerator`` of Hugging Face Accelerate.

Change the import, and let the accelerator count the steps and epochs:

    from muster.accelerate import Accelerator

    global_step = accelerator.completed_steps
    for epoch in accelerator.epochs(range(num_epochs)):
        for batch in loader:
            ...
"""

# In this package, "stock" refers to the unmodified `accelerate.Accelerator`.

# `_accelerator` has the public class. It forwards the script's loop to `_epochs` and `_batches`, which drive `_run`.
# `_counters`, `_objects` and `_source` check the script's variables.

import accelerate

from muster._checks.versions import warn_if_untested
from muster.accelerate._accelerator import Accelerator
from muster.accelerate._process import follow_first_rank

__all__ = ["Accelerator"]

warn_if_untested("accelerate", accelerate.__version__, "1.10", "1.16")
follow_first_rank()
