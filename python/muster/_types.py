"""Type aliases that are shared across the package."""

import os
from typing import Any, TypeAlias

# Collated samples, in the form that the script's dataset or collate function returns.
Batch: TypeAlias = Any
# One element of a dataset or a stream.
Sample: TypeAlias = Any
# A saved position in the training data. Its form depends on the data source.
SourceCursor: TypeAlias = Any

JsonObject = dict[str, Any]
StateDict = dict[str, Any]
StrPath = str | os.PathLike[str]
