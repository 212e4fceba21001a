"""The file through which a process reports to ``muster check``, ``muster bench`` or ``muster diff``."""

import json
import logging
import os
from pathlib import Path
from typing import NoReturn


class Records:
    """This process's file in ``folder``, with one JSON object per line. Muster's warnings are added to it."""

    def __init__(self, folder: str) -> None:
        self._path = Path(folder, f"{os.getpid()}.jsonl")
        logging.getLogger("muster").addFilter(self._record_warning)

    def write(self, kind: str, **fields: object) -> None:
        """Append a record."""
        with open(self._path, "a") as file:
            file.write(json.dumps({kind: fields}) + "\n")

    def stop_program(self) -> NoReturn:
        """Exit as planned. Call this between two steps."""
        self.write("stopped")
        # The rank saves a checkpoint when its program fails between two steps. The code after the loop must not run,
        # because it would save a model that is only partly trained.
        os._exit(1)

    def _record_warning(self, record: logging.LogRecord) -> bool:
        if (text := record.getMessage()).startswith("warning: "):
            self.write("warning", text=text.removeprefix("warning: "))
        return True
