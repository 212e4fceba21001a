"""Records the names of the environment variables that the user's own code reads. The command knows their values."""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType
    from typing import Any

# The name that stands for all variables.
ALL = "*"

# The modules through which any code reads a variable, such as with `os.getenv`.
_ACCESSORS = frozenset(("os", "collections.abc", "posixpath", "_muster_startup.process_view.variables"))

# The libraries that read the variables which the user's code or configuration names. Dynamo does so for compiled code.
_AGENTS = (
    "click.core",
    "configargparse",
    "decouple",
    "environs",
    "jsonargparse",
    "omegaconf.resolvers",
    "torch._dynamo.variables",
    "typer.core",
)


def observe(on_read: "Callable[[str], None]", is_user_file: "Callable[[str], bool]") -> None:
    """Calls ``on_read`` for each variable that is read by code from a file that ``is_user_file`` accepts."""
    mapping: Any = type(os.environ)
    get_item = mapping.__getitem__
    iterate = mapping.__iter__
    # `dict(os.environ)` lists the names, and then reads each. These are the names that it has yet to read, last first.
    copied_names: list[Any] = []
    is_user_module: dict[str, bool] = {}

    def is_user_frame(frame: "FrameType") -> bool:
        module = str(frame.f_globals.get("__name__"))
        file = frame.f_globals.get("__file__")
        if not isinstance(file, str):
            # Code from `-c` or `exec`.
            return not frame.f_code.co_filename.startswith("<frozen")
        if file not in is_user_module:
            is_muster = module.partition(".")[0] == "muster"
            is_user_module[file] = module.startswith(_AGENTS) or (not is_muster and is_user_file(file))
        return is_user_module[file]

    def note(key: "Any") -> None:
        # Unlike an index, a slice cannot fail if another thread empties the list.
        if copied_names[-1:] == [key]:
            del copied_names[-1:]
            return
        copied_names.clear()
        if not isinstance(key, (str, bytes)):
            return
        name = os.fsdecode(key)
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and (frame.f_globals is globals() or frame.f_globals.get("__name__") in _ACCESSORS):
            if frame.f_code.co_name == "__iter__":
                # The program looks through `os.environ.items()`.
                name = ALL
            frame = frame.f_back
        if frame is not None and is_user_frame(frame):
            on_read(name)

    # `torch.compile` then calls the function while it traces. Tracing into it would break the graph.
    vars(note)["_dynamo_marked_constant"] = True

    def __getitem__(self: "Any", key: "Any") -> "Any":
        note(key)
        return get_item(self, key)

    def __iter__(self: "Any") -> "Iterator[Any]":
        names = list(iterate(self))
        yield from names
        copied_names[:] = reversed(names)

    mapping.__getitem__ = __getitem__
    mapping.__iter__ = __iter__
