import lightning
import numpy
import pandas
from common import LIGHTNING, save
from pytorch_forecasting import TemporalFusionTransformer, TimeSeriesDataSet

lightning.seed_everything(0)
series = [
    {"id": str(number), "time": range(16), "y": numpy.sin(numpy.arange(16) / (2 + number))} for number in range(4)
]
frame = pandas.concat(map(pandas.DataFrame, series), ignore_index=True)
lengths = {"max_encoder_length": 6, "max_prediction_length": 2}
training = TimeSeriesDataSet(frame, "time", "y", ["id"], time_varying_unknown_reals=["y"], **lengths)
validation = TimeSeriesDataSet.from_dataset(training, frame, predict=True)
model = TemporalFusionTransformer.from_dataset(training, hidden_size=4, attention_head_size=1, dropout=0.0)
options = {**LIGHTNING, "strategy": "ddp_find_unused_parameters_true"}
trainer = lightning.Trainer(max_epochs=2, gradient_clip_val=0.1, **options)
trainer.fit(
    model, training.to_dataloader(train=True, batch_size=4), validation.to_dataloader(train=False, batch_size=2)
)
save(model)
