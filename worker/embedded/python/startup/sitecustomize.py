"""Loads the package ``_muster_startup``, which is next to this file.

Python imports this module at startup, because the keeper puts its directory first in PYTHONPATH. A preloaded
interpreter, or one with another PYTHONPATH, runs this file later under another name.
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
try:
    if __name__ == "sitecustomize":
        _import_shadowed_module()
finally:
    _package.prepare_process()
    # The `muster` package runs this file after the script has started, when it may have set its seeds.
    if __name__ != "muster._host.startup":
        _package.seed_generators()
    # A preloaded interpreter was started before the rank knew its role.
    if __name__ == "muster":
        _package.prompts.attach_input()
