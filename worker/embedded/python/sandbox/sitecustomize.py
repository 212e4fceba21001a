"""Loads ``_muster_sandbox`` into every Python process in a sandbox.

Python imports this module at startup, because its directory is in PYTHONPATH. If the command has replaced that
variable, ``import muster`` runs this file under another name.
"""

import os
import sys

_HERE = os.path.dirname(os.path.abspath(__file__))
_OLDEST_PYTHON = (3, 9)


def _import_shadowed_module() -> None:
    """Imports the sitecustomize module that this one hides, if there is one."""
    own = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


try:
    # The program may start a tool that has an older Python of its own.
    if sys.version_info >= _OLDEST_PYTHON and "MUSTER_SANDBOX" in os.environ:
        sys.path.insert(0, _HERE)
        __import__("_muster_sandbox")
finally:
    sys.path[:] = [entry for entry in sys.path if entry != _HERE]
if __name__ == "sitecustomize":
    _import_shadowed_module()
