"""Runs ``chemprop train``, which has a seeded sampler, and tests its best checkpoint afterwards."""

import sys

from chemprop.cli.main import main
from common import save
from lightning import Trainer

fit = Trainer.fit


def fit_and_save(trainer, model, *args, **kwargs):
    fit(trainer, model, *args, **kwargs)
    save(model)


Trainer.fit = fit_and_save
data = ["--data-path", "molecules.csv", "--output-dir", "out", "--task-type", "regression", "--pytorch-seed", "0"]
sizes = ["--message-hidden-dim", "8", "--ffn-hidden-dim", "8", "--batch-size", "4", "--epochs", "3"]
sys.argv = ["chemprop", "train", *data, *sizes, "--accelerator", "cpu", "--devices", "2"]
main()
