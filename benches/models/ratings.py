"""Compare the R² of an unedited `muster init` and `muster train` on ratings with that of ridge regression.

python benches/models/ratings.py MUSTER [ROWS...]

Each table has ratings by 5,000 users of 10,000 items: a bias for each, an interaction of rank 4, and noise. Both
models get the same training rows, and are scored on the same 50,000 further rows. Muster takes its validation set for
early stopping from the training rows, and ridge regression is fitted on the rest of them. Its features are the one-hot
user and item. It is reported with scikit-learn's default penalty, and with the best one on the validation set.
"""

import io
import json
import os
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
from commands import run_in
from sklearn.linear_model import Ridge
from sklearn.metrics import r2_score
from sklearn.preprocessing import OneHotEncoder

NUM_USERS = 5_000
NUM_ITEMS = 10_000
NUM_TEST_ROWS = 50_000
RANK = 4
DEFAULT_SIZES = (30_000, 80_000, 250_000, 1_000_000)
PENALTIES = (0.25, 0.5, 1, 2, 4, 8, 16)
IDS = ["user", "item"]


def generate(num_rows: int) -> pd.DataFrame:
    random = np.random.default_rng(num_rows)
    users = random.integers(NUM_USERS, size=num_rows)
    items = random.integers(NUM_ITEMS, size=num_rows)
    biases = random.normal(scale=0.4, size=NUM_USERS)[users] + random.normal(scale=0.5, size=NUM_ITEMS)[items]
    tastes = random.normal(scale=0.4, size=(NUM_USERS, RANK))[users]
    traits = random.normal(scale=0.4, size=(NUM_ITEMS, RANK))[items]
    ratings = 3.5 + biases + (tastes * traits).sum(axis=1) + random.normal(scale=0.5, size=num_rows)
    return pd.DataFrame({"user": users, "item": items, "rating": ratings.round(3)})


def run_muster(program: str, train: pd.DataFrame, test: pd.DataFrame) -> tuple[float, float, list[int]]:
    """Returns the R² on the test rows, the seconds of training, and the positions of the validation rows."""
    with tempfile.TemporaryDirectory() as folder:
        muster = partial(run_in, folder, program)
        train.to_csv(Path(folder, "ratings.csv"), index=False)
        test[IDS].to_csv(Path(folder, "new.csv"), index=False)
        muster("init", "ratings.csv", "--label", "rating", "--type", "user=category", "--type", "item=category")
        start = time.monotonic()
        muster("train", "ratings.toml")
        seconds = time.monotonic() - start
        predictions = pd.read_csv(io.BytesIO(muster("predict", "ratings", "new.csv")))["rating"]
        evaluation = json.loads(muster("evaluate", "ratings", "--json", "--worst", str(len(train))))
    return r2_score(test["rating"], predictions), seconds, [row["row"] - 1 for row in evaluation["worst"]]


def run_ridge(train: pd.DataFrame, validation: pd.DataFrame, test: pd.DataFrame) -> tuple[float, float]:
    """Returns the R² on the test rows with the default penalty, and with the tuned one."""
    encoder = OneHotEncoder(handle_unknown="ignore")
    features = encoder.fit_transform(train[IDS])

    def score(model: Ridge, rows: pd.DataFrame) -> float:
        return float(model.score(encoder.transform(rows[IDS]), rows["rating"]))

    models = {penalty: Ridge(alpha=penalty).fit(features, train["rating"]) for penalty in PENALTIES}
    tuned = max(models.values(), key=lambda model: score(model, validation))
    return score(models[1], test), score(tuned, test)


def main() -> None:
    program = os.path.abspath(sys.argv[1])
    print("| rows | Muster | Ridge | Ridge, tuned | seconds of training |\n|---|---|---|---|---|")
    for num_rows in [int(text) for text in sys.argv[2:]] or DEFAULT_SIZES:
        table = generate(num_rows + NUM_TEST_ROWS)
        train, test = table[:num_rows], table[num_rows:]
        r2, seconds, held_out = run_muster(program, train, test)
        default, tuned = run_ridge(train.drop(index=held_out), train.loc[held_out], test)
        print(f"| {num_rows:,} | {r2:.4f} | {default:.4f} | {tuned:.4f} | {seconds:.0f} |", flush=True)


if __name__ == "__main__":
    main()
