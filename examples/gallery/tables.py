"""The data sets of the built-in families, each split into a training and a test part.

All come from packages: digits (UCI, CC BY 4.0) and diabetes (Efron et al. 2004) from scikit-learn, sunspots (public
domain) from statsmodels, Japanese Vowels (UCI, CC BY 4.0) from sktime, and Fashion-MNIST (Zalando, MIT) from Debian.
"""

import gzip
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

import numpy as np
from example import GalleryError

FASHION = Path("/usr/share/datasets/fashion-mnist")
BAG = 8
VOWEL_STEPS = 12


@dataclass(frozen=True)
class Rows:
    """Features of shape ``[rows, features]``, and one label per row."""

    features: np.ndarray
    labels: np.ndarray

    def __getitem__(self, rows: np.ndarray | slice) -> "Rows":
        return Rows(self.features[rows], self.labels[rows])

    def write(self, path: Path, label: str = "label") -> None:
        write_csv(path, np.column_stack([self.features, self.labels]), label)


def write_csv(path: Path, values: np.ndarray, *last_names: str) -> None:
    """Write a table whose columns are called x1, x2 and so on, followed by ``last_names``."""
    names = [f"x{column + 1}" for column in range(values.shape[1] - len(last_names))]
    np.savetxt(path, values, fmt="%.7g", delimiter=",", header=",".join([*names, *last_names]), comments="")


def split(rows: Rows) -> tuple[Rows, Rows]:
    """Use a random quarter of the rows for validation."""
    order = np.random.default_rng(0).permutation(len(rows.labels))
    return rows[order[len(order) // 4 :]], rows[order[: len(order) // 4]]


def digits() -> tuple[Rows, Rows]:
    from sklearn.datasets import load_digits

    return split(Rows(*load_digits(return_X_y=True)))


def diabetes() -> tuple[Rows, Rows]:
    from sklearn.datasets import load_diabetes

    return split(Rows(*load_diabetes(return_X_y=True, scaled=False)))


def sunspots() -> np.ndarray:
    """Return the rows ``[year, activity]`` for 1700 to 2008."""
    path = package_file("statsmodels", "statsmodels/datasets/sunspots/sunspots.csv")
    return np.loadtxt(path, delimiter=",", skiprows=1)


def vowels() -> tuple[Rows, Rows]:
    """Return the official split. Each utterance is resampled to ``VOWEL_STEPS`` steps of 12 coefficients."""

    def read(part: str) -> Rows:
        path = package_file("sktime", f"sktime/datasets/data/JapaneseVowels/JapaneseVowels_{part}.ts")
        features, labels = [], []
        for line in path.read_text().split("@data")[1].split():
            *channels, speaker = line.split(":")
            series = np.array([channel.split(",") for channel in channels], dtype=float)
            times = np.linspace(0, series.shape[1] - 1, VOWEL_STEPS)
            features.append(np.array([np.interp(times, np.arange(len(one)), one) for one in series]).T.ravel())
            labels.append(int(speaker))
        return Rows(np.array(features), np.array(labels))

    return read("TRAIN"), read("TEST")


def fashion(num_training: int) -> tuple[Rows, Rows]:
    """Return the first images of the training set, and the whole test set."""
    if not FASHION.exists():
        raise GalleryError(f"{FASHION} is missing; install Debian's package dataset-fashion-mnist")

    def read(part: str) -> Rows:
        images = gzip.decompress((FASHION / f"{part}-images-idx3-ubyte.gz").read_bytes())
        labels = gzip.decompress((FASHION / f"{part}-labels-idx1-ubyte.gz").read_bytes())
        return Rows(np.frombuffer(images[16:], np.uint8).reshape(-1, 784), np.frombuffer(labels[8:], np.uint8))

    return read("train")[:num_training], read("t10k")


def fashion_without_bags() -> tuple[Rows, Rows]:
    """Return about 5,400 training images that show no bag, and the test set with all ten classes."""
    train, test = fashion(6000)
    return train[train.labels != BAG], test


def package_file(package: str, name: str) -> Path:
    """Find a package's data file without importing the package."""
    return Path(str(metadata.distribution(package).locate_file(name)))
