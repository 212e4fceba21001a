"""Errors for programs that a replica group cannot train correctly. All members raise the same one."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from torch.optim import Optimizer

from muster._checks.warnings import Warnings
from muster._groups.elastic_support import elastic_problems
from muster._groups.members import Members, positions_in
from muster._groups.state import GroupState
from muster._plan import launch_plan
from muster._reduction.resident import resident_problem
from muster._state.bitsandbytes import is_from_bitsandbytes
from muster._state.optimizer_modes import find_modes
from muster._state.optimizer_slots import parameters_of
from muster._tensors.dtensor import mesh_of

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


def check_support(state: GroupState, members: Members, data_mesh: "DeviceMesh | None", is_elastic: bool) -> None:
    """Raise an error for the first problem of any member."""
    problems = [*_mesh_problems(state, members, data_mesh), *_part_problems(state)]
    if is_elastic and not problems:
        problems += elastic_problems(state, members)
    gathered = members.gather("muster.Run", (problems, members.data_size))
    for problems, _ in gathered:
        if problems:
            raise ValueError(problems[0])
    if len(sizes := sorted({size for _, size in gathered})) > 1:
        raise ValueError(f"data_mesh has the sizes {sizes} on different members; pass the same dimension on all")


def require_data_mesh(state: GroupState, members: Members, warnings: Warnings, *, has_ddp: bool) -> None:
    """Refuse a program with data parallelism of its own, if its members would get the same samples."""
    if members.size == 1 or members.data_mesh is not None:
        return
    problem = (
        "but all members of the replica group would get the same samples; split them with"
        " muster.Run(..., data_mesh=init_device_mesh(device_type, (world_size,)))"
    )
    if has_ddp:
        raise ValueError(f"the model uses DistributedDataParallel, {problem}")
    if state.parameters and not (state.meshes or state.has_stages):
        warnings.refuse("missing-data-mesh", f"every member holds the whole model, {problem}")


def _mesh_problems(state: GroupState, members: Members, data_mesh: "DeviceMesh | None") -> Iterator[str]:
    for mesh in [*state.meshes, data_mesh]:
        if mesh is not None and mesh.get_coordinate() is None:
            yield (
                f"a device mesh of size {mesh.size()} leaves out member {members.position}, because --group-size is"
                f" {members.size}; create the mesh with WORLD_SIZE processes, or change --group-size"
            )
            return
    data = set(members.data_positions)
    if state.fsdp.modules and data_mesh is None:
        yield (
            "the model uses FSDP, so muster.Run needs the mesh over which to split the samples; pass the one given to"
            " fully_shard: muster.Run(model, optimizer, data_mesh=mesh)"
        )
    elif len(data) > 1 and state.meshes and not any(data <= set(positions_in(mesh)) for mesh in state.fsdp.meshes()):
        yield (
            f"data_mesh gives different samples to the members {sorted(data)}, but FSDP does not average their"
            " gradients; pass the mesh given to fully_shard, or none for tensor or pipeline parallelism alone"
        )


def _part_problems(state: GroupState) -> Iterator[str]:
    if launch_plan().bench_settings:
        yield "`muster bench` does not support replica groups; use `muster run`"
    if problem := resident_problem(state):
        yield f"a replica group cannot be used, because {problem}"
    if state.grad_scaler:
        yield "a replica group does not support GradScaler; compute in bfloat16, which needs no loss scaling"
    for optimizer in state.optimizers:
        kind = type(optimizer).__name__
        if kind == "ZeroRedundancyOptimizer" or find_modes(optimizer) or _is_unsupported_low_bit(optimizer):
            yield f"a replica group cannot save the state of {kind}; use an optimizer such as torch.optim.AdamW"
        for inner in _wrapped_optimizers(optimizer):
            if all(inner.state is not saved.state for saved in state.optimizers):
                yield (
                    f"{kind} wraps {type(inner).__name__}, whose state a restart would lose; pass the wrapped"
                    " optimizers to muster.Run"
                )


def _is_unsupported_low_bit(optimizer: Optimizer) -> bool:
    """Recognize the common quantized optimizers before training. A group cannot run a trial step to find others."""
    if is_from_bitsandbytes(optimizer):
        return any(mesh_of(parameter) is not None for parameter in parameters_of(optimizer))
    kind = type(optimizer)
    return kind.__module__.startswith("torchao.") and kind.__name__.endswith(("bit", "Fp8"))


def _wrapped_optimizers(optimizer: Optimizer) -> Iterator[Optimizer]:
    for value in vars(optimizer).values():
        items = [*value.values()] if isinstance(value, dict) else value
        candidates = items if isinstance(items, list | tuple) else [items]
        yield from (candidate for candidate in candidates if isinstance(candidate, Optimizer))
