"""Gallery entries for built-in model families, which are trained with ``muster train``.

Each job file sets only ``data.source``. All other settings are on the command line, so the table shows them.
"""

from collections.abc import Callable

import references
import tables
from example import Example, Score, Trained, Workspace

Prepare = Callable[[Workspace], None]


def write_job(workspace: Workspace, source: str = "train.csv") -> None:
    (workspace.folder / "job.toml").write_text(f'name = "example"\ndata.source = "{source}"\n')


def table(load: Callable[[], tuple[tables.Rows, tables.Rows]], label: str = "label") -> Prepare:
    def prepare(workspace: Workspace) -> None:
        for name, rows in zip(("train.csv", "test.csv"), load(), strict=True):
            rows.write(workspace.folder / name, label)
        write_job(workspace)

    return prepare


def fashion_without_bags(workspace: Workspace) -> None:
    train, test = tables.fashion_without_bags()
    train.write(workspace.folder / "train.csv")
    tables.write_csv(workspace.folder / "test.csv", test.features)
    write_job(workspace)


def sunspots(workspace: Workspace) -> None:
    rows = tables.sunspots()
    tables.write_csv(
        workspace.folder / "train.csv", rows[rows[:, 0] <= references.LAST_TRAINING_YEAR], "year", "activity"
    )
    tables.write_csv(workspace.folder / "test.csv", rows, "year", "activity")
    write_job(workspace)


def image_folder(workspace: Workspace) -> None:
    from PIL import Image

    train, test = tables.fashion(3000)
    for name, rows in ("train", train), ("test", test[:1000]):
        for index, (pixels, label) in enumerate(zip(rows.features, rows.labels, strict=True)):
            folder = workspace.folder / name / f"class{label}"
            folder.mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels.reshape(28, 28)).save(folder / f"{index}.png")
    write_job(workspace, "train")


def patterns(load: float) -> Prepare:
    def prepare(workspace: Workspace) -> None:
        tables.write_csv(workspace.folder / "train.csv", references.random_patterns(load))
        write_job(workspace)

    return prepare


DIABETES = "diabetes (scikit-learn)", table(tables.diabetes, "target")
DIGITS = "digits (scikit-learn)", table(tables.digits)
VOWELS = "Japanese Vowels (sktime), resampled to 12 steps", table(tables.vowels)
SUNSPOTS = "sunspots (statsmodels), tested after 1940", sunspots
FASHION = "Fashion-MNIST, 5,400 images without bags", fashion_without_bags
PATTERNS = "random patterns of N = 400 bits"


def entry(name: str, kind: str, data: tuple[str, Prepare], score: Callable[[Trained], Score], settings: str) -> Example:
    overrides = " ".join(f"--set {setting}" for setting in f"model.family={settings}".split())
    return Example(name, kind, f"muster train job.toml {overrides}", data[0], score, data[1])


def autoencoder(variant: str) -> Example:
    settings = f"autoencoder model.variant={variant} train.global_batch_size=128 train.epochs=60"
    return entry(f"{variant}-autoencoder", f"Autoencoder, {variant}", FASHION, references.autoencoder, settings)


EXAMPLES: list[Example] = [
    entry("mlp", "Feedforward network, regression", DIABETES, references.mlp, "mlp"),
    entry("cnn", "Convolutional network", DIGITS, references.digits, "cnn data.scale=16"),
    entry(
        "resnet",
        "Residual network",
        ("Fashion-MNIST, 3,000 PNG files in class folders", image_folder),
        references.image_folder,
        "resnet model.width=8 data.flip=true train.epochs=6",
    ),
    entry("rnn", "Recurrent network", VOWELS, references.vowels, "rnn 'data.shape=[12,12]'"),
    entry("gru", "GRU", VOWELS, references.vowels, "gru 'data.shape=[12,12]'"),
    entry("rnn-forecast", "Recurrent network, forecast", SUNSPOTS, references.sunspots, "rnn"),
    entry("gru-forecast", "GRU, forecast", SUNSPOTS, references.sunspots, "gru"),
    entry("lstm", "LSTM", DIGITS, references.digits, "lstm 'data.shape=[8,8]' data.scale=16"),
    Example(
        "gpt", "Transformer", "muster train examples/gpt2/job.toml --set train.steps=150", "Genesis", references.gpt
    ),
    *map(autoencoder, ["plain", "denoising", "variational"]),
    entry("rbf", "Radial basis function network", DIABETES, references.rbf, "rbf"),
    entry("bayesian", "Bayesian neural network", FASHION, references.bayesian, "bayesian train.global_batch_size=128"),
    entry("som", "Self-organizing map", DIGITS, references.som, "som data.holdout=0"),
    entry("dbn", "Deep belief network", DIGITS, references.dbn, "dbn"),
    entry(
        "classic-hopfield",
        "Hopfield network, classic",
        (PATTERNS, patterns(0.1)),
        references.classic_hopfield,
        "hopfield model.variant=classic",
    ),
    entry(
        "modern-hopfield", "Hopfield network, modern", (PATTERNS, patterns(0.6)), references.modern_hopfield, "hopfield"
    ),
]
