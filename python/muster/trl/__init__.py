"""Fault-tolerant replacements for the trainers of TRL.

    from muster.trl import DPOConfig, DPOTrainer

TRL's other names, such as its configurations, can be imported from here too. Its other trainers cannot.
"""

import sys
from typing import TYPE_CHECKING, Any

import trl

from muster._checks.versions import warn_if_untested

if trl.__version__.startswith("0."):
    raise ImportError(
        f"muster.trl does not support TRL {trl.__version__}; upgrade to 1.20, or use muster.transformers.TrainerMixin"
        " with this version's SFTTrainer"
    )

from muster.trl._trainers import DPOTrainer, KTOTrainer, RewardTrainer, SFTTrainer

if TYPE_CHECKING:
    from muster.trl._grpo import GRPOTrainer

__all__ = ["DPOTrainer", "GRPOTrainer", "KTOTrainer", "RewardTrainer", "SFTTrainer"]

# Axolotl pins its version, and is tested with it.
warn_if_untested("trl", trl.__version__, "1.14" if "axolotl" in sys.modules else "1.20", "1.21")


def __getattr__(name: str) -> Any:
    if name == "GRPOTrainer":
        # It needs names that older versions of TRL lack.
        from muster.trl._grpo import GRPOTrainer

        return GRPOTrainer
    if name not in trl.__all__ and name != "__version__":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name.endswith("Trainer"):
        raise ImportError(
            f"muster.trl does not support {name} (only {', '.join(__all__)}); import it from trl and use `muster run`"
            " as a replacement for torchrun, which restarts from your last checkpoint"
        )
    return getattr(trl, name)
