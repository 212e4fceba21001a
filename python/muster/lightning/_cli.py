"""``LightningCLI`` with Muster's trainer as its default."""

from typing import Any

from lightning.pytorch import cli

from muster.lightning._trainer import Trainer


class LightningCLI(cli.LightningCLI):
    """A ``LightningCLI`` whose ``trainer_class`` defaults to :class:`muster.lightning.Trainer`."""

    def __init__(self, *args: Any, trainer_class: Any = Trainer, **kwargs: Any) -> None:
        super().__init__(*args, trainer_class=trainer_class, **kwargs)
