import numpy
import torch
from common import LIGHTNING, save
from darts import TimeSeries
from darts.models import NBEATSModel

series = TimeSeries.from_values(numpy.sin(numpy.arange(80) / 3).astype("float32"))
sizes = {"num_stacks": 2, "num_blocks": 1, "num_layers": 2, "layer_widths": 8, "batch_size": 8, "n_epochs": 2}
files = {"model_name": "beats", "work_dir": "runs", "save_checkpoints": True, "force_reset": True}
options = {**LIGHTNING, "strategy": "ddp_find_unused_parameters_true"}
model = NBEATSModel(8, 2, random_state=0, pl_trainer_kwargs=options, **sizes, **files)
model.fit(series[:57], val_series=series[57:], dataloader_kwargs={"shuffle": False})
save(model.model)
if model.trainer.is_global_zero:
    best = NBEATSModel.load_from_checkpoint("beats", work_dir="runs", best=True)
    assert all(torch.isfinite(parameter).all() for parameter in best.model.parameters())
