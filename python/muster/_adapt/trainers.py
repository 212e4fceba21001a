"""Builds the class that a user would have written: the adapter, followed by the program's own trainer."""

import inspect
import sys
from functools import cache
from importlib import import_module
from typing import Any

from transformers.trainer_utils import TrainOutput

from muster._adapt.axolotl import AxolotlProfile
from muster._adapt.deepspeed.trainer import DeepSpeedMixin
from muster._adapt.llamafactory import LlamaFactoryProfile
from muster._adapter.profile import Profile
from muster._adapter.refusals import reject
from muster._host.relaunch import expect_run
from muster.transformers import TrainerMixin
from muster.transformers._process import takes_part_in_saving

_PROFILES = {"axolotl": AxolotlProfile, "llamafactory": LlamaFactoryProfile}
_TRL_TRAINERS = ("DPOTrainer", "GRPOTrainer", "KTOTrainer", "RewardTrainer", "SFTTrainer")


class _AdaptedTrainer(DeepSpeedMixin):
    """The first base of each adapted class."""

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> TrainOutput:
        output = super()._inner_training_loop(*args, **kwargs)
        if takes_part_in_saving():
            return output
        # Without a process group, every rank would take itself for the one that saves the model.
        self._launch_mode.wait_for_first_rank()
        raise SystemExit(0)


@cache
def adapted_class(cls: type) -> type:
    """Return the fault-tolerant version of a subclass of ``transformers.Trainer``."""
    expect_run()
    if issubclass(cls, TrainerMixin):
        return cls
    _check_constructor(cls)
    packages = [base.__module__.partition(".")[0] for base in cls.__mro__]
    profile_type = next((_PROFILES[package] for package in packages if package in _PROFILES), Profile)
    namespace = {"__module__": __name__, "__doc__": cls.__doc__, "_profile": profile_type()}
    return type(cls.__name__, (_AdaptedTrainer, _adapter_for(cls), cls), namespace)


def _adapter_for(cls: type) -> type:
    for base in cls.__mro__:
        package = base.__module__.partition(".")[0]
        if package == "sentence_transformers":
            return import_module("muster.sentence_transformers").TrainerMixin
        if (
            package != "trl"
            or base.__name__ not in _TRL_TRAINERS
            or base is not getattr(sys.modules["trl"], base.__name__)
        ):
            continue
        if not sys.modules["trl"].__version__.startswith("0."):
            return getattr(import_module("muster.trl"), base.__name__)
        if base.__name__ == "DPOTrainer":
            return import_module("muster._adapt.legacy_dpo").LegacyDpoMixin
    # This refuses TRL's other trainers.
    return TrainerMixin


def _check_constructor(cls: Any) -> None:
    """Refuse an argument that the adapter's constructor would take for its own."""
    theirs = inspect.signature(cls.__init__).parameters
    for name, parameter in inspect.signature(TrainerMixin.__init__).parameters.items():
        if parameter.kind is parameter.KEYWORD_ONLY and name in theirs:
            reject(f"a constructor argument named {name}, as {cls.__name__} has")
