"""The DeepSpeed configuration that ``accelerate launch`` passes in environment variables."""

import json
import os
from contextlib import suppress
from typing import Any

from muster._adapt.deepspeed import config, keys

_SWITCH = "ACCELERATE_USE_DEEPSPEED"
_FILE = "ACCELERATE_DEEPSPEED_CONFIG_FILE"
# The variables that stand for a key. Without DeepSpeed, the first would make Accelerate divide each loss again.
_VARIABLES = {
    "gradient_accumulation_steps": "ACCELERATE_GRADIENT_ACCUMULATION_STEPS",
    "gradient_clipping": "ACCELERATE_GRADIENT_CLIPPING",
    keys.STAGE: "ACCELERATE_DEEPSPEED_ZERO_STAGE",
    keys.OFFLOAD_DEVICES[0]: "ACCELERATE_DEEPSPEED_OFFLOAD_OPTIMIZER_DEVICE",
    keys.OFFLOAD_DEVICES[1]: "ACCELERATE_DEEPSPEED_OFFLOAD_PARAM_DEVICE",
}
# The variables keep their values under this prefix, so that a child process is translated too.
_PREFIX = "MUSTER_PROGRAM_HIDDEN_"


def hide() -> None:
    """Rename the variables with which Accelerate would start DeepSpeed."""
    if os.environ.get(_SWITCH, "").lower() not in ("1", "true"):
        return
    for name in (_SWITCH, _FILE, *_VARIABLES.values()):
        if name in os.environ:
            os.environ[_PREFIX + name] = os.environ.pop(name)


def read() -> config.Config | None:
    """Return the launcher's configuration, if it has turned on DeepSpeed."""
    hide()
    if _PREFIX + _SWITCH not in os.environ:
        return None
    file = os.environ.get(_PREFIX + _FILE, "none")
    source = "the options of accelerate launch"
    values = dict.fromkeys(_VARIABLES, keys.AUTO)
    if file != "none":
        source, tree = config.load(file)
        values = config.flatten(tree)
    for key, name in _VARIABLES.items():
        if values.get(key) == keys.AUTO:
            values[key] = _parse(os.environ.get(_PREFIX + name, keys.AUTO))
    return config.parse(source, values)


def _parse(text: str) -> Any:
    with suppress(ValueError):
        return json.loads(text)
    return text
