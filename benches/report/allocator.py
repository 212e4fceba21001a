"""The allocator settings that Muster gives its programs, for the systems that it is compared with."""

import json
import re

from . import ROOT, ReportError

SOURCE = ROOT / "worker/program/src/attached/allocator.rs"


def read_constant(name: str) -> str:
    found = re.search(rf'const {name}: &str =\s*"([^"]+)"', SOURCE.read_text())
    if found is None:
        raise ReportError(f"{SOURCE} does not define {name}")
    return re.sub(r"\\\s+", "", found[1])


def allocator_variables(*, in_group: bool = False) -> dict[str, str]:
    """Return the variables that a rank sets for its program. They are read from its source, so they cannot differ."""
    tunables = read_constant("TUNABLES")
    if in_group:
        tunables += ":" + read_constant("SHARDED_TUNABLES")
    return {"GLIBC_TUNABLES": tunables, "MUSTER_PROGRAM_PLAN": json.dumps({"allocator_defaults": tunables})}
