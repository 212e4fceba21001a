"""``GroupBackend``: carries out the commands that a member of a replica group gets from its rank."""

import math
import os
from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from typing import Any

from torch import Tensor, nn

from muster._data.phases import UNKNOWN_STEPS
from muster._data.stream_source import StreamSource
from muster._groups import files, saving
from muster._groups.accumulator import Accumulator
from muster._groups.agreement import Agreement
from muster._groups.column import Column, holdings_of
from muster._groups.connection import Command, Connection, metric_strings, pack, unpack
from muster._groups.counting import CountingRound, finish_round, is_count
from muster._groups.elastic import ElasticAccumulator
from muster._groups.evaluation import assign_chunks, merge_chunks
from muster._groups.host_copy import write_file
from muster._groups.identity import GroupIdentity
from muster._groups.membership import Membership
from muster._groups.ordered_sums import summing_in_order
from muster._groups.results import Mean, merge_reports
from muster._groups.shadows import CopyWriter, PauseMeter
from muster._groups.slices import Slices
from muster._groups.stage_seeds import StageSeeds
from muster._groups.step import GroupStep
from muster._groups.stock_clipping import refuse_clipping
from muster._groups.support import require_data_mesh
from muster._host.rank import (
    COMPUTE,
    EVALUATE,
    EVALUATED,
    FINISH,
    UPDATE,
    ShardResult,
)
from muster._internals import sharding
from muster._loop.actions import Action, Compute, Finish, Seek, Update
from muster._loop.backend import Backend, ExitPoint
from muster._loop.context import RunContext
from muster._plan import launch_plan
from muster._reduction.group import GroupError
from muster._reduction.offloading import Offloading
from muster._state.protection import Baseline
from muster._tensors.clipping import gradient_norm
from muster._tensors.memory import create_file, release_freed_memory

# The commands that run the program's code. All members get them, so only these may use collectives. The values
# are the equivalent actions of a host, by which the barrier orders them.
_PROGRAM_COMMANDS = {
    "compute": COMPUTE,
    "recompute": COMPUTE,
    "update": UPDATE,
    "evaluate": EVALUATE,
    "evaluated": EVALUATED,
    "finish": FINISH,
}


class GroupBackend(Backend):
    """The backend of a member of a replica group. Its tensors stay in place, and are saved to files on command."""

    # After an exception, the other members are elsewhere, so the step cannot be completed. The rank reports this.
    supports_break = False

    def __init__(self, membership: Membership, context: RunContext) -> None:
        self._context = context
        self._schedule = context.schedule
        self._state = membership.state
        self._members = membership.members
        self._settings = membership.settings
        self._first_group = membership.first_group
        self._has_state = False
        self._stage_seeds = StageSeeds()
        self._patches = ExitStack()
        self._loader: saving.Loader | None = None
        # Whether the program has yet to move to the loop of the loaded phase, and the command that waits for that.
        self._is_newly_loaded = False
        self._postponed: Command | None = None
        # The fields of the status that last for several commands.
        self._hashes: list[int] | None = None
        self._update_report: dict[str, object] | None = None
        self._evaluated_share: list[int] | None = None
        self._chunks: list[tuple[int, bytes]] = []
        self._counting = CountingRound()

    def connect(self) -> Connection:
        context = self._context
        state = self._state
        members = self._members
        settings = self._settings

        # Agree on the layout, and divide the work among the members.
        state.open()
        self._accumulator = self._create_accumulator()
        self._accumulator.wrappers.install(self._patches)
        has_ddp = any(members.gather("run.steps", bool(self._accumulator.wrappers)))
        if has_ddp or any(phase.source.has_samples for phase in self._schedule.phases):
            require_data_mesh(state, members, context.warnings, has_ddp=has_ddp)
        num_slices = self._accumulator.num_slices
        self._slices = [
            Slices(phase.source, settings.num_shards, num_slices, is_trainer=context.hooks.has_equal_weights)
            for phase in self._schedule.phases
        ]

        own = context.settings
        if own.has_explicit_shards and own.num_shards != settings.num_shards and not launch_plan().has_explicit_shards:
            context.warnings.warn(
                "shards",
                f"shards={own.num_shards} has no effect with --group-size, and the job has {settings.num_shards}; to"
                f" use that number, start a job with --shards {own.num_shards}",
                kind="unknowable",
            )

        # Check that all members start the same experiment.
        self._identity = GroupIdentity(
            state,
            self._schedule,
            context.warnings,
            context.settings.seed,
            context.hooks.settings,
            members,
            num_slices=num_slices,
            is_elastic=settings.is_elastic,
        )
        context.identity = self._identity
        self._agreement = Agreement(state, members, may_differ=not settings.is_elastic)
        self._agreement.warn_about_parameters(context.warnings)
        self._agree()
        if state.meshes and state.meshes[0].device_type != "cpu":
            # Otherwise, each process's first random operation on a DTensor would broadcast the seed of position 0.
            sharding.seed_dtensors(context.settings.seed, state.meshes[0])

        # Prepare the reductions with other groups, and contact the rank.
        self._column = Column(settings, state, members, self._accumulator.sums, context.warnings, has_ddp=has_ddp)
        self._accumulator.column = self._column
        # The program may have built the whole model before sharding it, and the rank checks the free memory next.
        release_freed_memory()
        self._shadow_bytes = saving.estimate_shadow_bytes(state)
        self._connection = Connection(num_slices, settings)
        self._writer = CopyWriter(state.device, self._connection)
        self._pauses = PauseMeter(context.warnings, self._shadow_bytes)
        if plan := launch_plan().check:
            from muster._groups.probe import MemberProbe

            context.probe = MemberProbe(plan, context, settings.num_shards, members)
        return self._connection

    def create_step(self) -> GroupStep:
        state = self._state
        members = self._members
        self._step = GroupStep(
            self._context, self._connection, self.next_action, state, members, self._accumulator, self._slices
        )
        self._context.after_seed = self._stage_seeds.reset
        self._stage_seeds.install(self._patches)
        # An elastic group refuses every use of a gradient in the inner loop.
        if not self._settings.is_elastic:
            refuse_clipping(state, lambda: self._step._results is not None, self._patches)
        has_dropout = any(isinstance(module, nn.Dropout) and module.p for _, module in state.submodules)
        self._needs_stage_seeds = has_dropout and state.has_stages and members.data_size < members.size
        return self._step

    def next_action(self, result: ShardResult | None = None) -> Action:
        assert result is None, "a member's results are part of its status"
        if self._state.progress.step != self._context.step:
            self._end_update()
        if self._step._is_inner_loop_pending:
            self._pauses.pause()
        fields: dict[str, object] = {}
        while True:
            self._first_group.on_request(self._context.step)
            command = self._postponed or self._connection.next_command({**self._program_status(), **fields})
            self._postponed = None
            self._pauses.on_command(command["name"])
            if command["name"] in _PROGRAM_COMMANDS:
                if self._is_newly_loaded:
                    # The program must first move to the loop of the loaded phase.
                    self._is_newly_loaded = False
                    self._postponed = command
                    return Seek()
                self._begin_program_command(command)
            if command["name"] in ("compute", "update") and self._count_first(command):
                fields = {}
                continue
            match command["name"]:
                case "compute" | "recompute":
                    self._column.expect(command.get("expected"))
                    return Compute(command["shards"])
                case "update":
                    self._writer.release_closed()
                    self._step.reduction_mode = summing_in_order() if command.get("has_mixed_orders") else nullcontext()
                    return Update(precedes_checkpoint=command.get("precedes_checkpoint", False))
                case "finish":
                    return Finish()
            fields = self._execute(command)

    def before_save(self) -> None:
        self._step.update_context.close()
        if len(self._schedule.phases) > 1:
            # The members must agree on whether to start the next phase.
            self._context.is_stopping = any(self._members.gather("the end of a step", self._context.is_stopping))

    def after_save(self) -> None:
        step = self._step
        fields = step._gradients.status()
        total_steps = self._schedule.total_steps
        norm = fields["gradient_norm"]
        scale = fields["gradient_scale"]
        squares = math.inf if None in (norm, scale) else (norm * scale) ** 2
        not_finite = step._gradients.not_finite
        self._update_report = {
            "means": metric_strings(self._state.means),
            "num_samples": step.batch_size,
            "total_steps": total_steps - self._schedule.num_skipped if total_steps < UNKNOWN_STEPS else 0,
            "learning_rate": fields["learning_rate"],
            **step.digests,
            "gradient_squares": squares if math.isfinite(squares) else None,
            "skipped": not_finite.cause() if not_finite and fields["skipped"] else None,
            "verdict": fields["verdict"],
        }

    def detach(self) -> None:
        self._backup = create_file(length=0)
        write_file(f"/proc/self/fd/{self._backup}", saving.encode_state(self._state, origin={}))

    def reattach(self) -> None:
        self._state.fsdp.reshard()
        loader = saving.Loader(self._state, has_mean=False)
        loader.read(f"/proc/self/fd/{self._backup}")
        os.close(self._backup)
        loader.load_objects()

    def protecting_parameters(self, baseline: Baseline) -> AbstractContextManager[None]:
        return self._state.protecting_parameters()

    def gradient_norm(self, parameters: Sequence[Tensor]) -> float:
        self._agreement.require_averaged_gradients(parameters)
        parts = self._state.layout.parts
        copies = {id(parameter) for name, parameter in self._state.parameters if not parts[name].is_owned}
        owned = [parameter for parameter in parameters if id(parameter) not in copies]
        return gradient_norm(owned, partial(self._members.gather, "run.clip_grad_norm_"))

    def leave_loop(self, point: ExitPoint) -> None:
        """Name the samples of a failed micro-batch. The rank learns of a completed step with the next status."""
        if batch := self._step._current_batch():
            self._connection.report_failed_batch(batch)

    def close(self) -> None:
        self._step._monitor.unwatch()
        self._accumulator.scaler.close()
        self._patches.close()
        self._column.close()

    def _create_accumulator(self) -> Accumulator:
        kind = ElasticAccumulator if self._settings.is_elastic else Accumulator
        context = self._context
        accumulator = kind(
            self._state,
            self._members,
            self._settings.num_shards,
            context.warnings,
            context.counters,
            is_summed=context.settings.is_summed,
        )
        if self._state.has_stages and sharding.stage_forward_patch():
            # Each new process runs an additional forward pass, to infer the shapes.
            accumulator.buffers.unsupported_by = "a pipeline"
            if context.counters.length and not sharding.stages_restore_buffers():
                raise RuntimeError(
                    "this PyTorch's pipelines would count an additional forward pass in counters; upgrade it"
                )
        if self._context.hooks.has_equal_weights:
            accumulator.scales_losses = False
        if usual := self._settings.usual_num_shards:
            sum_bytes = 4 * sum(shape.numel() for shape in self._state.local_shapes)
            offloading = Offloading(self._state.device, sum_bytes, self._context.warnings)
            accumulator.needs_offloading = lambda count, num_sums: count >= usual and offloading.is_needed(num_sums)
        return accumulator

    def _begin_program_command(self, command: Command) -> None:
        self._first_group.on_command(_PROGRAM_COMMANDS[command["name"]], in_first_group=command["in_first_group"])
        if interval := launch_plan().keys.audit_every:
            self._accumulator.is_audited = (self._context.step + 1) % interval == 0
            self._accumulator.is_recomputing = command["name"] == "recompute"

    def _count_first(self, command: Command) -> bool:
        """Provide ``Step.counts`` for a command. Returns whether its shards were counted, instead of being computed."""
        source = self._schedule.phases[self._schedule.number].source
        if not isinstance(source, StreamSource):
            return False
        self._step._seek()
        if source.lacks_counts and self._step.mean is not None:
            source.recover_counts([results[-1].report for results in self._step.mean.slices])
        if source.lacks_counts:
            self._counting.count(source, command["shards"], self._accumulator.own_slices(command["shards"]))
        return source.lacks_counts

    def _execute(self, command: Command) -> dict[str, object]:
        """Carry out a command that does not involve the loop. Returns the fields that it adds to the next status."""
        state = self._state
        match command["name"]:
            case "begin":
                if self._context.begin_job():
                    state.save()
                    self._agree()
                self._has_state = True
            case "load":
                self._load(command)
            case "save_state":
                return self._save_state(command)
            case "save_mean":
                assert self._step.mean is not None
                return {"saved_bytes": self._writer.write(command["path"], saving.encode_mean(state, self._step.mean))}
            case "accept_order":
                self._identity.accepted_orders.add(command["order"])
            case "hash":
                saved = state.saved_tensors, state.optimizers, state.own.tensors
                self._hashes = self._hashes or files.hash_terms(state.layout, *saved)
            case "reduce":
                return self._reduce(command)
            case "discard":
                self._discard()
            case "evaluate":
                self._evaluate(command)
            case "evaluated":
                self._finish_evaluation(command)
            case "end":
                self._record_stop()
            case name:
                raise AssertionError(f"the rank sent the unknown command {name!r}")
        return {}

    def _program_status(self) -> dict[str, object]:
        properties = {
            "shadow_bytes": self._shadow_bytes,
            "order": self._identity.order,
            "allows_any_order": not self._context.settings.is_deterministic,
        }
        if not self._has_state:
            return {"step": None, **properties}
        state = self._state
        step = self._step
        reports: list[Any] = self._chunks or self._counting.reports
        end = None if step._is_inner_loop_pending else self._end_reason()
        is_evaluated = state.progress.evaluated_step == self._context.step
        return {
            "step": self._context.step,
            "trace": state.progress.trace.hex(),
            "shards": self._counting.shards or self._accumulator.sums.shards,
            "has_overwritten_sums": self._accumulator.sums.is_overwritten,
            "checksums": self._accumulator.checksums,
            "results": pack(reports or [tuple(report) for report in step.reports]),
            "has_mean": step.mean is not None,
            "wants_evaluation": not is_evaluated and self._is_evaluation_due(is_last=end is not None),
            "evaluated_share": self._evaluated_share,
            "evaluation": metric_strings(state.evaluation) if is_evaluated else None,
            "end": end,
            "update": self._update_report,
            "hashes": self._hashes,
            "accepted_orders": sorted(self._identity.accepted_orders),
            **properties,
        }

    def _end_reason(self) -> str | None:
        schedule = self._schedule
        if self._context.step >= schedule.total_steps or schedule.is_complete(self._context.step):
            return ""
        is_stopped = schedule.is_stopped or self._state.progress.stopped_with == schedule.total_steps
        return "the program called run.stop()" if is_stopped else None

    def _is_evaluation_due(self, is_last: bool) -> bool:
        context = self._context
        if context.evaluation is None or not context.step:
            return False
        every = context.evaluation.every
        return "evaluate" in self._state.position or (every > 0 and (is_last or context.step % every == 0))

    def _end_update(self) -> None:
        """Complete the state after an update, which includes any code between two phases."""
        self._state.progress.step = self._context.step
        self._state.progress.stopped_with = None
        self._agree()

    def _agree(self) -> None:
        self._hashes = None
        if self._agreement.check(self._context.is_stopping or self._schedule.is_stopped):
            self._record_stop()

    def _save_state(self, command: Command) -> dict[str, object]:
        contents = saving.encode_state(self._state, self._identity.origin)
        # A check must know from which step a killed or stopped group continues.
        if command.get("in_background") and not launch_plan().check:
            self._writer.write_in_background(command["path"], contents)
            return {}
        return {"saved_bytes": self._writer.write(command["path"], contents)}

    def _load(self, command: Command) -> None:
        context = self._context
        if command["is_first"]:
            self._column.expect(None)
            self._identity.before_load()
            self._has_state = False
            self._hashes = None
            self._step.mean = None
            self._loader = saving.Loader(self._state, has_mean=bool(command["mean"]))
        loader = self._loader
        if loader is None or not loader.read(command["state"], command["mean"], command["is_last"]):
            return
        origin = loader.load_objects()
        context.step = self._state.progress.step
        context.is_stopping = False
        self._schedule.check_position(context.step)
        self._identity.check_origin(origin, context.step, command["is_checkpoint"])
        self._step.mean = loader.mean()
        self._loader = None
        self._has_state = True
        self._is_newly_loaded = True

    def _discard(self) -> None:
        self._column.expect(None)
        self._counting.clear()
        self._step.forget_shards()
        self._step.mean = None

    def _reduce(self, command: Command) -> dict[str, object]:
        reports = unpack(command["results"])
        source = self._schedule.phases[self._schedule.number].source
        if isinstance(source, StreamSource) and any(map(is_count, reports)):
            # A group without shards has not selected the batch yet.
            self._step._seek()
            finish_round(source, reports)
            self._discard()
            return {}
        if self._needs_stage_seeds and self._accumulator.sums.shards and not self._stage_seeds.has_seeded:
            self._context.warnings.warn(
                "stage seeds",
                "members with different layers get the same seed, so their dropout masks can be equal; in a pipeline"
                " without torch.distributed.pipelining, call torch.manual_seed(torch.initial_seed() + stage * 7919)"
                " before the forward pass",
                kind="unknowable",
            )
        self._step.mean = None
        try:
            tensors = self._column.reduce(command)
            slices, digest = merge_reports(reports, self._accumulator.num_slices, self._state.stage)
            gather = partial(self._column.gather, command)
            buffers = self._accumulator.buffers.combine(slices, holdings_of(command), command["index"], gather)
        except GroupError as error:
            return {"error": str(error)}
        if self._context.counters.length:
            buffers |= self._context.counters.split(tensors.pop())
        self._step.mean = Mean(tensors, slices, digest, buffers)
        return {}

    def _evaluate(self, command: Command) -> None:
        evaluation = self._context.evaluation
        assert evaluation is not None
        self._evaluated_share = [command["index"], command["count"]]
        self._chunks = []
        self._accumulator.wrappers.forget_last_pass()
        with self._state.protecting_parameters():
            for chunk, counts in assign_chunks(evaluation.evaluator.num_chunks, self._members, *self._evaluated_share):
                self._context.seed_evaluation(num_shards=self._accumulator.num_slices, chunk=chunk)
                payload = evaluation.chunk(chunk, self._state.modules).payload
                if counts:
                    self._chunks.append((chunk, payload))

    def _finish_evaluation(self, command: Command) -> None:
        context = self._context
        assert context.evaluation is not None
        payloads = merge_chunks(context.evaluation.evaluator, unpack(command["results"]))
        context.seed_evaluation(num_shards=self._accumulator.num_slices, chunk=0)
        metrics = context.combine_evaluation(payloads)
        context.finish_evaluation(dict(sorted(metrics.items())))
        self._state.progress.evaluated_step = context.step
        self._evaluated_share = None
        self._chunks = []
        self._agree()

    def _record_stop(self) -> None:
        self._state.progress.stopped_with = self._schedule.total_steps
