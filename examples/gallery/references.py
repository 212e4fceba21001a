"""Scores the built-in families on test data, beside a reference that is trained on the same training file."""

import csv
import io
import math
from collections import Counter

import numpy as np
import tables
from example import ROOT, Score, Trained

HOPFIELD_UNITS = 400
LAST_TRAINING_YEAR = 1940


def predict(run: Trained, *options: str, job: str | None = None, data: str = "test.csv") -> dict[str, np.ndarray]:
    """Return the columns of the output of ``muster predict``, as text."""
    names, *rows = csv.reader(io.StringIO(run.muster("predict", job or run.job, data, *options)))
    return dict(zip(names, np.array(rows).T, strict=True))


def train_reference(run: Trained, name: str, *settings: str) -> str:
    """Train another job from the same job file, and return its name."""
    overrides = [word for setting in (f"name={name}", *settings) for word in ("--set", setting)]
    run.muster("train", "job.toml", "--nproc", "1", "--fresh", *overrides)
    return name


def accuracy(run: Trained, test: tables.Rows) -> float:
    return float(np.mean(predict(run)["class"].astype(int) == test.labels))


def mlp(run: Trained) -> Score:
    from sklearn.metrics import r2_score
    from sklearn.neural_network import MLPRegressor

    _, test = tables.diabetes()
    reference = MLPRegressor(early_stopping=True, validation_fraction=0.2, batch_size=32, random_state=0)
    theirs = r2_score(test.labels, regress_diabetes(reference))
    ours = r2_score(test.labels, predict(run)["target"].astype(float))
    return Score(f"R² {ours:.3f}", f"within 0.03 of scikit-learn's MLP: {theirs:.3f}", ours >= theirs - 0.03)


def rbf(run: Trained) -> Score:
    from sklearn.kernel_ridge import KernelRidge
    from sklearn.metrics import root_mean_squared_error
    from sklearn.model_selection import GridSearchCV

    _, test = tables.diabetes()
    grid = {"alpha": [0.01, 0.1, 1, 10], "gamma": [0.003, 0.01, 0.03, 0.1, 0.3]}
    theirs = root_mean_squared_error(test.labels, regress_diabetes(GridSearchCV(KernelRidge(kernel="rbf"), grid)))
    ours = root_mean_squared_error(test.labels, predict(run)["target"].astype(float))
    return Score(f"RMSE {ours:.1f}", f"within 5 % of tuned RBF kernel ridge: {theirs:.1f}", ours <= 1.05 * theirs)


def regress_diabetes(regressor: object) -> np.ndarray:
    """Fit a regressor to standardized features and targets, and return its test predictions."""
    from sklearn.compose import TransformedTargetRegressor
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import StandardScaler

    train, test = tables.diabetes()
    model = TransformedTargetRegressor(make_pipeline(StandardScaler(), regressor), transformer=StandardScaler())
    return np.asarray(model.fit(train.features, train.labels).predict(test.features))


def vowels(run: Trained) -> Score:
    ours = accuracy(run, tables.vowels()[1])
    return Score(f"accuracy {100 * ours:.1f} %", "at least 93 %", ours >= 0.93)


def sunspots(run: Trained) -> Score:
    years, activity = tables.sunspots().T
    # The forecast in a row is for the following year.
    is_test = years[1:] > LAST_TRAINING_YEAR
    forecasts = predict(run)["activity"][:-1][is_test].astype(float)
    ours, naive = (
        np.sqrt(np.mean((guess - activity[1:][is_test]) ** 2)) for guess in (forecasts, activity[:-1][is_test])
    )
    return Score(f"RMSE {ours:.1f}", f"below the naive forecast: {naive:.1f}", bool(ours < naive))


def digits(run: Trained) -> Score:
    ours = accuracy(run, tables.digits()[1])
    return Score(f"accuracy {100 * ours:.1f} %", "at least 95 %", ours >= 0.95)


def image_folder(run: Trained) -> Score:
    predictions = predict(run, data="test")
    ours = float(np.mean([file.split("/")[0] for file in predictions["file"]] == predictions["class"]))
    return Score(f"accuracy {100 * ours:.1f} %", "at least 75 %", ours >= 0.75)


def gpt(run: Trained) -> Score:
    text = (ROOT / "examples/gpt2/genesis.txt").read_bytes()
    entropy = -sum(count / len(text) * math.log(count / len(text)) for count in Counter(text).values())
    ours = run.finished["metrics"]["loss"]
    return Score(f"validation loss {ours:.2f}", f"below the entropy of the bytes: {entropy:.2f}", ours < entropy)


def autoencoder(run: Trained) -> Score:
    from sklearn.decomposition import PCA
    from sklearn.metrics import roc_auc_score

    train, test = tables.fashion_without_bags()
    pca = PCA(32, random_state=0).fit(train.features / 255)
    errors = (pca.inverse_transform(pca.transform(test.features / 255)) - test.features / 255) ** 2
    theirs = roc_auc_score(test.labels == tables.BAG, errors.mean(axis=1))
    ours = roc_auc_score(test.labels == tables.BAG, predict(run)["anomaly_score"].astype(float))
    return Score(f"AUC {ours:.3f}", f"at least PCA with the same code size: {theirs:.3f}", ours >= theirs)


def bayesian(run: Trained) -> Score:
    _, test = tables.fashion_without_bags()
    is_seen = test.labels != tables.BAG

    def calibration_error(predictions: dict[str, np.ndarray]) -> float:
        """The expected calibration error on the known classes, with 15 bins (Guo et al. 2017)."""
        confidence = predictions["probability"].astype(float)[is_seen]
        is_correct = (predictions["class"].astype(int) == test.labels)[is_seen]
        gaps = np.bincount(np.minimum((confidence * 15).astype(int), 14), weights=confidence - is_correct)
        return float(np.abs(gaps).sum() / is_seen.sum())

    settings = ["model.family=mlp", "data.parser_version=2", "data.scale=255", "train.global_batch_size=128"]
    reference = train_reference(run, "reference", *settings, "optimizer.learning_rate=0.003")
    predictions = predict(run)
    ours, theirs = calibration_error(predictions), calibration_error(predict(run, job=reference))
    seen, unseen = (predictions["uncertainty"].astype(float)[rows].mean() for rows in (is_seen, ~is_seen))
    return Score(
        f"calibration error {100 * ours:.1f} %; entropy {unseen:.2f} on bags, {seen:.2f} on known classes",
        f"below the same network as an `mlp`: {100 * theirs:.1f} %",
        bool(ours < theirs and unseen > seen),
    )


def som(run: Trained) -> Score:
    from minisom import MiniSom

    train, test = (rows.features / 16 for rows in tables.digits())
    reference = MiniSom(10, 10, 64, random_seed=0)
    reference.random_weights_init(train)
    reference.train(train, 20_000, random_order=True)
    theirs = reference.quantization_error(test), reference.topographic_error(test)
    predictions = predict(run)
    ours = [predictions[name].astype(float).mean() for name in ("quantization_error", "topographic_error")]
    return Score(
        f"quantization error {ours[0]:.3f} (topographic error {ours[1]:.2f})",
        f"at most MiniSom's: {theirs[0]:.3f} ({theirs[1]:.2f})",
        bool(ours[0] <= theirs[0]),
    )


def dbn(run: Trained) -> Score:
    from sklearn.linear_model import LogisticRegression
    from sklearn.neural_network import BernoulliRBM
    from sklearn.pipeline import make_pipeline

    train, test = tables.digits()
    rbm = BernoulliRBM(256, learning_rate=0.06, n_iter=20, random_state=0)
    reference = make_pipeline(rbm, LogisticRegression(C=6000, max_iter=1000)).fit(train.features / 16, train.labels)
    ours, theirs = accuracy(run, test), reference.score(test.features / 16, test.labels)
    return Score(
        f"accuracy {100 * ours:.1f} %",
        f"at least scikit-learn's RBM with logistic regression: {100 * theirs:.1f} %",
        bool(ours >= theirs),
    )


def random_patterns(load: float) -> np.ndarray:
    return np.random.default_rng(0).integers(0, 2, (round(load * HOPFIELD_UNITS), HOPFIELD_UNITS))


def recall(run: Trained, job: str, load: float) -> float:
    """Return the fraction of patterns that are recalled, with 97 % correct bits, from cues with 10 % flipped bits."""
    patterns = random_patterns(load)
    tables.write_csv(run.folder / "cues.csv", patterns ^ (np.random.default_rng(1).random(patterns.shape) < 0.1))
    predictions = predict(run, job=job, data="cues.csv")
    recalled = np.array(list(predictions.values())[-HOPFIELD_UNITS:], dtype=float).T > 0.5
    return float(np.mean((recalled == patterns).mean(axis=1) >= 0.97))


def classic_hopfield(run: Trained) -> Score:
    recalls = {0.1: recall(run, run.job, 0.1)}
    for load in 0.138, 0.17, 0.2:
        tables.write_csv(run.folder / "patterns.csv", random_patterns(load))
        settings = ["model.family=hopfield", "model.variant=classic", "data.source=patterns.csv", "train.steps=250"]
        recalls[load] = recall(run, train_reference(run, "other-load", *settings), load)
    result = ", ".join(f"{100 * fraction:.0f} % at {load} N" for load, fraction in recalls.items())
    is_met = recalls[0.1] >= 0.9 and recalls[0.2] <= 0.2
    return Score(f"recall {result}", "recall collapses above 0.138 N patterns", is_met)


def modern_hopfield(run: Trained) -> Score:
    ours = recall(run, run.job, 0.6)
    return Score(f"recall {100 * ours:.0f} % at 0.6 N", "full recall, far above 0.138 N", ours == 1)
