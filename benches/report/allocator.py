"""The allocator settings that Muster gives its programs, for the systems that it is compared with."""

import re

from . import ROOT, ReportError

SOURCE = ROOT / "worker/program/src/attached/allocator.rs"


def allocator_variables() -> dict[str, str]:
    """Return the variables that a rank sets for its program. They are read from its source, so they cannot differ."""
    found = re.search(r'const TUNABLES: &str =\s*"([^"]+)"', SOURCE.read_text())
    if found is None:
        raise ReportError(f"{SOURCE} does not define TUNABLES")
    tunables = re.sub(r"\\\s+", "", found[1])
    return {"GLIBC_TUNABLES": tunables, "MUSTER_PROGRAM_TUNABLES": tunables}
