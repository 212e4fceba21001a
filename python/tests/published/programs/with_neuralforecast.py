import numpy
import pandas
from common import LIGHTNING, save
from neuralforecast import NeuralForecast
from neuralforecast.models import NHITS

dates = pandas.date_range("2020-01-01", periods=24, freq="D")
series = [{"unique_id": number, "ds": dates, "y": numpy.sin(numpy.arange(24) / (2 + number))} for number in range(8)]
frame = pandas.concat(map(pandas.DataFrame, series))
# Without `windows_batch_size`, a batch has all windows of its series, and not a random choice.
sizes = {"h": 2, "input_size": 4, "mlp_units": [[8, 8]] * 3, "batch_size": 2, "windows_batch_size": None}
forecast = NeuralForecast([NHITS(max_steps=6, **sizes, **LIGHTNING)], freq="D")
forecast.fit(frame)
save(forecast.models[0])
assert len(forecast.predict()) == 16
