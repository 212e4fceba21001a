"""The private names of Sentence Transformers."""

from sentence_transformers import SentenceTransformerTrainer

from muster._internals.library import Library


def verify_overrides() -> None:
    """Verify the methods that ``TrainerMixin`` overrides.

    ``_checkpoint_push_skip_names`` is optional: it only keeps a file out of the uploads of the versions that call it.
    """
    Library("sentence_transformers").require(SentenceTransformerTrainer, "_inner_training_loop")
