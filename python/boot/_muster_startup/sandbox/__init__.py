"""The part of a sandbox that runs in each Python process.

- ``install`` diverts to a view the changes that the kernel's overlays do not cover.
- ``services``: turns off uploads to the Hugging Face Hub, and experiment trackers.
"""

import json
import os
import re
from functools import partial
from os import chown, lstat
from stat import S_ISDIR, S_ISREG

from ..files import intercept
from ..files.policies import Decision, Operation
from ..files.view import View, mode_of
from . import services


def install(folder: str) -> None:
    """Applies the patches for the sandbox in ``folder``."""
    with open(os.path.join(folder, "plan.json"), "rb") as file:
        plan = json.load(file)
    changes = os.path.join(folder, "changes")
    writable = tuple(os.path.join(path, "") for path in plan["writable"])
    intercept.view = View(changes, partial(_decide, writable, _find_overlays()))
    intercept.replace_functions()
    services.disconnect(changes)


def _decide(writable: "tuple[str, ...]", overlays: "tuple[str, ...]", operation: Operation, path: str) -> Decision:
    is_mount_point = f"{path}/" in overlays and operation in (Operation.REMOVE, Operation.MOVE)
    is_in_place = f"{path}/".startswith(writable) or (f"{path}/".startswith(overlays) and _can_overlay_change(path))
    return Decision.ALLOW if is_in_place and not is_mount_point else Decision.DIVERT


def _can_overlay_change(path: str) -> bool:
    """An ordinary user's overlay cannot change a file of another user or group, or anything below such a folder."""
    mode = mode_of(path)
    try:
        # This call changes nothing, but fails in such a folder.
        chown(path if S_ISDIR(mode) else os.path.dirname(path), -1, -1)
        if not S_ISREG(mode) or os.geteuid() == 0:
            return True
        status = lstat(path)
    except OSError:
        return False
    return (status.st_uid, status.st_gid) == (os.geteuid(), os.getegid())


def _find_overlays() -> "tuple[str, ...]":
    """Returns this process's overlays. A process that a server has started for the program may have none."""
    with open("/proc/self/mounts", "rb") as mounts:
        folders = [line.split(b" ")[1] for line in mounts if line.startswith(b"muster-sandbox ")]
    unescape = partial(re.sub, rb"\\([0-7]{3})", lambda match: bytes([int(match[1], base=8)]))
    return tuple(f"{os.fsdecode(unescape(folder))}/" for folder in folders)
