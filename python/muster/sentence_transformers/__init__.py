"""Fault-tolerant replacements for the trainers of Sentence Transformers.

    from muster.sentence_transformers import SentenceTransformerTrainer

They take the additional arguments of :class:`muster.transformers.TrainerMixin`, and never split a batch.
"""

import sentence_transformers as stock

from muster._checks.versions import warn_if_untested
from muster.sentence_transformers._internals import verify_overrides
from muster.sentence_transformers._trainer import TrainerMixin

__all__ = ["CrossEncoderTrainer", "SentenceTransformerTrainer", "SparseEncoderTrainer", "TrainerMixin"]

warn_if_untested("sentence-transformers", stock.__version__, "5.7", "6.4")
verify_overrides()


class SentenceTransformerTrainer(TrainerMixin, stock.SentenceTransformerTrainer):
    """A fault-tolerant ``sentence_transformers.SentenceTransformerTrainer``."""


class CrossEncoderTrainer(TrainerMixin, stock.CrossEncoderTrainer):
    """A fault-tolerant ``sentence_transformers.CrossEncoderTrainer``."""


class SparseEncoderTrainer(TrainerMixin, stock.SparseEncoderTrainer):
    """A fault-tolerant ``sentence_transformers.SparseEncoderTrainer``."""


# Version 5 does not have this trainer.
if hasattr(stock, "MultiVectorEncoderTrainer"):
    __all__ += ["MultiVectorEncoderTrainer"]

    class MultiVectorEncoderTrainer(TrainerMixin, stock.MultiVectorEncoderTrainer):
        """A fault-tolerant ``sentence_transformers.MultiVectorEncoderTrainer``."""
