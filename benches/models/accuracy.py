"""Compare the accuracy of an unedited `muster init`, `train` and `predict` with two default scikit-learn models.

python benches/models/accuracy.py MUSTER DATA...

DATA is iris, wine, fashion (Debian's dataset-fashion-mnist), or the Titanic passenger file (data-raw/train.csv in the
R package titanic). Each of five rounds withholds a fifth of the rows from all three models as a test set. Fashion-MNIST
uses its own test set, and its training set is shuffled. Muster takes its validation set for early stopping from the
training rows.
"""

import gzip
import io
import os
import sys
import tempfile
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import tomllib
from commands import run_in
from sklearn import datasets
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.impute import SimpleImputer
from sklearn.model_selection import train_test_split
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler


def fashion(part: str) -> pd.DataFrame:
    def read(name: str, offset: int) -> np.ndarray:
        packed = Path(f"/usr/share/datasets/fashion-mnist/{part}-{name}-ubyte.gz").read_bytes()
        return np.frombuffer(gzip.decompress(packed), np.uint8, offset=offset)

    images = pd.DataFrame(read("images-idx3", 16).reshape(-1, 784)).add_prefix("pixel")
    return images.assign(label=read("labels-idx1", 8))


def split(data: str, seed: int) -> list[pd.DataFrame]:
    if data == "fashion":
        return [fashion("train").sample(frac=1, random_state=seed), fashion("t10k")]
    table = getattr(datasets, f"load_{data}")(as_frame=True).frame if data in ("iris", "wine") else pd.read_csv(data)
    return [part.sort_index() for part in train_test_split(table, test_size=0.2, random_state=seed)]


def accuracies(program: str, train: pd.DataFrame, test: pd.DataFrame, seed: int) -> list[float]:
    with tempfile.TemporaryDirectory() as folder:
        muster = partial(run_in, folder, program)
        train.to_csv(f"{folder}/data.csv", index=False)
        muster("init", "data.csv")
        muster("train", "data.toml")
        job = tomllib.loads(Path(folder, "data.toml").read_text())["data"]
        label = job["label"]
        test.drop(columns=label).to_csv(f"{folder}/new.csv", index=False)
        predictions = [pd.read_csv(io.BytesIO(muster("predict", "data", "new.csv")))["class"].to_numpy()]
    # Give the scikit-learn models the same columns with the same preprocessing.
    features = pd.concat([train, test])[job.get("columns", train.columns.drop(label))]
    train_features, test_features = np.split(
        pd.get_dummies(features).to_numpy(np.float32) / job.get("scale", 1), [len(train)]
    )
    scaler = StandardScaler() if job.get("standardize") else "passthrough"
    network = make_pipeline(SimpleImputer(), scaler, MLPClassifier(random_state=seed))
    for model in (network, HistGradientBoostingClassifier(random_state=seed)):
        predictions.append(model.fit(train_features, train[label]).predict(test_features))
    return [100 * float((predicted == test[label].to_numpy()).mean()) for predicted in predictions]


def main() -> None:
    print("| data | Muster | MLPClassifier | HistGradientBoostingClassifier |\n|---|---|---|---|")
    for data in sys.argv[2:]:
        rounds = []
        for seed in range(5):
            train, test = split(data, seed)
            rounds.append(accuracies(os.path.abspath(sys.argv[1]), train, test, seed))
            print(data, rounds[-1], file=sys.stderr)
        cells = (f"{scores.mean():.1f} ± {scores.std(ddof=1):.1f}" for scores in np.array(rounds).T)
        print(f"| {Path(data).stem} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
