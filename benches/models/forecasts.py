"""Compare an unedited `muster init`, `train` and `evaluate` with the last value and ridge regression.

python benches/models/forecasts.py MUSTER

The ten series come from the packages statsmodels and vega-datasets. The last fifth of each series is the test set,
which `init` and `train` never see. The script fails unless the RMSE is at most 10 % above that of the last value on all
series, below it on at least seven, and at most 5 % above that of ridge regression on at least eight. The regression is
scikit-learn's, on the same window and all rows before the test set, with a cross-validated penalty.
"""

import importlib.metadata
import io
import json
import os
import sys
import tempfile
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import tomllib
from commands import run_in
from sklearn.linear_model import RidgeCV


def load_tables() -> dict[str, pd.DataFrame]:
    """Return the tables by name. The target is the last column."""

    def read(package: str, path: str) -> pd.DataFrame:
        return pd.read_csv(importlib.metadata.distribution(package).locate_file(f"{package}/{path}.csv"))

    def statsmodels(name: str) -> pd.DataFrame:
        return read("statsmodels", f"datasets/{name}/{name}")

    def vega(name: str) -> pd.DataFrame:
        return read("vega_datasets", f"_data/{name}")

    elnino = statsmodels("elnino").set_index("YEAR").rename_axis(columns="month").stack()
    return {
        "co2": statsmodels("co2").ffill(),
        "elec_equip": statsmodels("elec_equip"),
        "elnino": elnino.reset_index(name="temperature"),
        "nile": statsmodels("nile"),
        "sunspots": statsmodels("sunspots"),
        "macrodata, realgdp": statsmodels("macrodata")[["year", "quarter", "realgdp"]],
        "macrodata, unemp": statsmodels("macrodata")[["year", "quarter", "unemp"]],
        "seattle-weather, temp_max": vega("seattle-weather")[["date", "temp_max"]],
        "stocks": vega("stocks"),
        "us-employment, nonfarm": vega("us-employment")[["month", "nonfarm"]],
    }


def score(program: str, table: pd.DataFrame) -> tuple[float, float, float]:
    """Return the test RMSE of the model, of the last value and of ridge regression."""
    target = table.columns[-1]
    series = table.get("symbol", pd.Series(0, table.index))
    values = table[target].groupby(series)
    # The position is negative before the test set.
    position = values.cumcount() - values.transform("size") * 4 // 5
    with tempfile.TemporaryDirectory() as folder:
        muster = partial(run_in, folder, program)
        table[position < 0].to_csv(f"{folder}/data.csv", index=False)
        muster("init", "data.csv")
        muster("train", "data.toml", "--nproc", "1")
        window = tomllib.loads(Path(folder, "data.toml").read_text())["data"]["window"]
        test = table[position >= -window]
        test.to_csv(f"{folder}/test.csv", index=False)
        report = json.loads(muster("evaluate", "data", "test.csv", "--json"))
        printed = pd.read_csv(io.BytesIO(muster("predict", "data", "test.csv"))).set_index(test.index)

    def rmse(forecasts: pd.Series) -> float:
        return float(np.sqrt(np.mean((forecasts - table[target])[position >= 0].to_numpy() ** 2)))

    scores = rmse(printed[target].groupby(series).shift()), rmse(values.shift())
    # The tolerance covers the rounding of the printed forecasts.
    np.testing.assert_allclose([report["rmse"], report["last_value_rmse"]], scores, rtol=1e-4)
    lags = pd.DataFrame({lag: values.shift(lag) for lag in range(1, window + 1)}).dropna()
    known = lags.index[position[lags.index] < 0]
    lags /= table[target][known].std()
    ridge = RidgeCV(alphas=np.logspace(-6, 4, num=21)).fit(lags.loc[known], table[target][known])
    return *scores, rmse(pd.Series(ridge.predict(lags), lags.index))


def main() -> None:
    print("| series | rows | RMSE | RMSE of the last value | ratio | RMSE of ridge | ratio |")
    print("|---|---|---|---|---|---|---|")
    ratios = []
    ridge_ratios = []
    for name, table in load_tables().items():
        model, last_value, ridge = score(os.path.abspath(sys.argv[1]), table)
        ratios.append(model / last_value)
        ridge_ratios.append(model / ridge)
        baselines = f"{last_value:.4g} | {ratios[-1]:.2f} | {ridge:.4g} | {ridge_ratios[-1]:.2f}"
        print(f"| {name} | {len(table):,} | {model:.4g} | {baselines} |", flush=True)
    num_near_ridge = np.count_nonzero(np.array(ridge_ratios) <= 1.05)
    if max(ratios) > 1.1 or np.count_nonzero(np.array(ratios) < 1) < 7 or num_near_ridge < 8:
        sys.exit("the forecasts miss the target")


if __name__ == "__main__":
    main()
