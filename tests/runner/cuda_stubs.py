"""Makes PyPI's build of PyTorch importable without NVIDIA's libraries.

Each library that PyTorch links is replaced by a stub whose functions report that there is no device. Tensors, autograd
and gloo then run the same code as on a user's machine, and ``torch.cuda.is_available()`` is false.
"""

import re
import tempfile
from collections import defaultdict
from pathlib import Path

from .system import output, run

CUDA_LIBRARY = re.compile(r"lib(cu|nv|nccl)\w*\.so")
CUDA_FUNCTION = re.compile(r"(__)?(cu|nv|nccl)")
# PyTorch calls these to register its kernels and to clear errors.
SUCCESSFUL_FUNCTION = re.compile(r"__cuda|cudaGetLastError|cudaPeekAtLastError")
CUDA_ERROR_NO_DEVICE = 100


def build(folder: Path) -> None:
    """Build the stubs beside PyTorch's own libraries, where the dynamic linker looks for them."""
    libraries = sorted(folder.glob("*.so*"))
    headers = output("objdump", "--private-headers", *libraries, variables={"LC_ALL": "C"})
    undefined = _undefined_functions(libraries)
    for name in set(re.findall(r"NEEDED +(\S+)", headers)):
        if not CUDA_LIBRARY.match(name) or (folder / name).exists():
            continue
        # A symbol without a version does not name its library, so every stub defines it.
        versions = {""}
        for block in re.findall(rf"required from {re.escape(name)}:\n((?: +0x.*\n)+)", headers):
            versions.update(line.split()[-1] for line in block.splitlines())
        _compile(folder / name, {version: undefined[version] for version in versions})


def _undefined_functions(libraries: list[Path]) -> defaultdict[str, set[str]]:
    """Return the CUDA functions that the libraries call but do not define, by symbol version."""
    defined = set(output("nm", "--dynamic", "--just-symbols", "--no-sort", "--defined-only", *libraries).split())
    functions: defaultdict[str, set[str]] = defaultdict(set)
    for symbol in re.findall(r" U (\S+)", output("nm", "--dynamic", "--undefined-only", *libraries)):
        name, _, version = symbol.partition("@")
        if name not in defined and (version or CUDA_FUNCTION.match(name)):
            functions[version].add(name)
    return functions


def _compile(library: Path, functions: dict[str, set[str]]) -> None:
    definitions = set()
    version_script = "STUB {};\n"
    for version, names in functions.items():
        for name in names:
            definitions.add(_definition(name))
        if version:
            members = "".join(f"{name}; " for name in names)
            version_script += f"{version} {{ {members}}};\n"
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "stub.c").write_text("".join(definitions))
        Path(folder, "stub.map").write_text(version_script)
        linker_options = f"-Wl,-soname,{library.name},--version-script=stub.map"
        run("cc", "-shared", "-fPIC", linker_options, "-o", library, "stub.c", folder=Path(folder))


def _definition(name: str) -> str:
    if name in ("cudaGetErrorString", "cudaGetErrorName"):
        return f'const char *{name}(void) {{ return "no CUDA-capable device is detected"; }}\n'
    result = 0 if SUCCESSFUL_FUNCTION.match(name) else CUDA_ERROR_NO_DEVICE
    return f"long {name}(void) {{ return {result}; }}\n"
