"""The handshake with a host, whose answer selects the backend of a program outside a replica group."""

import torch

from muster._checks.hash_order import note_hash_order
from muster._host import hang_limit, kept_rank
from muster._host.numerics import numerics
from muster._host.rank import create_host
from muster._loop.context import RunContext
from muster._loop.host import HostBackend
from muster._loop.identity import Identity
from muster._loop.resident import ResidentBackend
from muster._plan import launch_plan
from muster._reduction.resident import resident_problem
from muster._tensors.memory import is_on_device


def negotiate_backend(context: RunContext) -> HostBackend:
    """Describe the run to its host, and return the backend that the host chooses."""
    state = context.state
    schedule = context.schedule
    settings = context.settings
    if launch_plan().is_on_rank:
        context.identity = Identity(state, schedule, context.warnings, settings.seed, context.hooks.settings)
        context.identity.follows_script_seed = not settings.has_explicit_seed
    else:
        note_hash_order()
    hello = {
        "tensors": state.tensors,
        "num_of_model": state.num_model_tensors,
        "total_steps": schedule.total_steps,
        "batch_size": schedule.phases[0].source.batch_size or 1,
        "num_with_gradient": len(state.parameters),
        "tables": sorted(state.table_positions),
        "num_samples": sum(phase.source.num_samples for phase in schedule.phases),
        "numerics": numerics(state.parameters[0][1].device if state.parameters else torch.device("cpu")),
        "evaluation": context.evaluation and context.evaluation.hello(),
        "is_on_device": is_on_device(state.device),
        "resident_problem": resident_problem(state),
        "keeps_rank": kept_rank.end_set_up(),
        "num_shards": settings.num_shards,
        "has_explicit_shards": settings.has_explicit_shards,
        "seed": None if settings.has_explicit_seed else settings.seed,
        "collective_timeout_s": hang_limit.seconds(),
    }
    host = create_host(hello, settings.num_shards, state.num_elements, state.num_elements + state.length)
    return ResidentBackend(context, host) if host.resident else HostBackend(context, host)
