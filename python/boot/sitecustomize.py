"""Loads the package ``_muster_startup``, which is next to this file.

Python imports this module at startup, because the keeper puts its directory first in PYTHONPATH. If a command replaces
or ignores that variable, ``import muster`` runs this file under another name.
"""

import os
import sys

_HERE = os.path.dirname(os.path.abspath(__file__))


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


sys.path.insert(0, _HERE)
try:
    _package = __import__("_muster_startup")
finally:
    sys.path[:] = [entry for entry in sys.path if entry != _HERE]

if __name__ == "sitecustomize":
    _package.start(_import_shadowed_module)
else:
    _package.start_late()
