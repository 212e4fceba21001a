"""Prints the warnings about a training loop."""

import re
from collections.abc import Iterable

from muster._plan import launch_plan
from muster._warnings import Kind, require_allowed, warn

# Names of metrics that are not means over samples.
_NOT_A_MEAN = re.compile(
    r"(?<![a-z])(f1|f_?score|auc|auroc|precision|recall|perplexity|ppl|rmse|mcc|bleu|iou|miou|r2|median)(?![a-z])",
    re.IGNORECASE,
)


class Warnings:
    """Prints each warning once, through the ``muster`` logger."""

    def __init__(self) -> None:
        self.is_printing = True
        self.topics: set[str] = set()
        # Framework-specific advice by topic, which replaces the last clause of the warning.
        self.advice: dict[str, str] = {}
        self._checked_names: set[str] = set()

    def warn(self, topic: str, message: str, *, kind: Kind) -> None:
        """Print a warning on rank 0, at most once per topic."""
        if topic not in self.topics and self.is_printing:
            warn(self.with_advice(topic, message), kind=kind)
        self.topics.add(topic)

    def refuse(self, name: str, message: str) -> None:
        """Stop the program. With ``--allow name``, print one warning on rank 0 instead."""
        accepted = require_allowed(name, self.with_advice(name, message))
        if name not in self.topics and self.is_printing:
            warn(accepted, kind="accepted")
        self.topics.add(name)

    def check_metric_names(self, names: Iterable[str], advice: str) -> None:
        """Warn about averaging a metric whose name suggests that it is not a mean, such as F1."""
        for name in names:
            if name not in self._checked_names:
                if _NOT_A_MEAN.search(name):
                    problem = "is averaged over micro-batches, which differs from computing it over all samples"
                    self.warn(f"metric {name}", f"the metric {name!r} {problem}; {advice}", kind="unknowable")
                self._checked_names.add(name)

    def with_advice(self, topic: str, message: str) -> str:
        """Return the message, with the framework's advice for the topic as its last clause."""
        return f"{message.rpartition('; ')[0]}; {self.advice[topic]}" if topic in self.advice else message


def with_restart(message: str) -> str:
    """Extend the advice for a mistake whose correction cannot continue from a job's state."""
    return f"{message}, and start over with --fresh" if launch_plan().is_on_rank else message
