"""Fault-tolerant replacements for the trainers of Hugging Face Transformers.

    from muster.transformers import Trainer

TRL's trainers are in ``muster.trl``. For another subclass of ``transformers.Trainer``, put the mixin first:

    class Trainer(TrainerMixin, QuestionAnsweringTrainer):
        pass
"""

# In this package, "stock" refers to the unmodified `transformers.Trainer`.

import transformers

from muster._checks.versions import warn_if_untested
from muster.transformers._process import follow_first_rank
from muster.transformers._trainer import Seq2SeqTrainer, Trainer, TrainerMixin

__all__ = ["Seq2SeqTrainer", "Trainer", "TrainerMixin"]

warn_if_untested("transformers", transformers.__version__, "4.57", "5.27")
follow_first_rank()
