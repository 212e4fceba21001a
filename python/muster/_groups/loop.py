"""The outer training loop of a member of a replica group, which carries out its rank's commands."""

import math
import os
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cache, partial
from typing import Any, cast

from torch import Tensor, nn
from torch.distributed.tensor import _random as dtensor_random

from muster._checks.warnings import Warnings
from muster._data.phases import UNKNOWN_STEPS
from muster._data.sources import DatasetSource
from muster._groups import files, saving
from muster._groups.accumulator import Accumulator
from muster._groups.agreement import Agreement
from muster._groups.connection import Command, Connection, Settings, metric_strings, pack, unpack
from muster._groups.elastic import ElasticAccumulator
from muster._groups.evaluation import assign_chunks, merge_chunks
from muster._groups.export import export
from muster._groups.identity import GroupIdentity
from muster._groups.members import Members
from muster._groups.results import Mean, merge_reports
from muster._groups.stage_seeds import StageSeeds
from muster._groups.state import GroupState
from muster._groups.step import GroupStep
from muster._groups.stock_clipping import refuse_clipping
from muster._groups.sums import Column
from muster._groups.support import check_support
from muster._host.rank import COMBINE, COMPUTE, EVALUATE, EVALUATED, FINISH, LOAD_STATE, UPDATE, Host, Reply
from muster._loop.first_rank import FirstRank
from muster._loop.outer import OuterLoop
from muster._loop.step import Step
from muster._reduction.group import GroupError
from muster._tensors.clipping import gradient_norm
from muster._tensors.memory import create_file, release_freed_memory

# The commands that run the program's code. All members get them, so only these may use collectives.
_ACTIONS = {
    "compute": COMPUTE,
    "recompute": COMPUTE,
    "update": UPDATE,
    "evaluate": EVALUATE,
    "evaluated": EVALUATED,
    "finish": FINISH,
}


@cache
def with_group_loop(run_type: type) -> type:
    """Return a subclass of a run's class in which :class:`GroupLoop` takes the place of ``OuterLoop``."""
    return run_type if issubclass(run_type, GroupLoop) else type(run_type.__name__, (run_type, GroupLoop), {})


class _FirstGroup(FirstRank):
    """Tracks whether this member is in the first group, all of whose members take part in an export."""

    _state: GroupState
    in_first_group = False

    def __init__(self, state: GroupState, warnings: Warnings, members: Members, in_first_group: bool) -> None:
        super().__init__(state, warnings)
        self._members = members
        self.in_first_group = in_first_group

    def _write(self, path: str | os.PathLike[str]) -> None:
        self._members.require_process_group("run.export")
        self._state.fsdp.reshard()
        export(path, self._state.weights(), self._state.buffer_names)


class GroupLoop(OuterLoop):
    """The implementation of :class:`muster.Run` in a replica group."""

    _state: GroupState
    _current: GroupStep
    _identity: GroupIdentity
    _first_rank: _FirstGroup

    def __init__(self, state: GroupState, seed: int, shards: int, not_finite: str) -> None:
        super().__init__(state, seed, shards, not_finite)
        self._first_rank = _FirstGroup(state, self._warnings, self._members, self._settings.in_first_group)
        self._has_state = self._has_left_loop = False
        self._stage_seeds = StageSeeds()
        self._patches = ExitStack()
        self._loader: saving.Loader | None = None
        # Whether the program has yet to move to the loop of the loaded phase, and the command that waits for that.
        self._is_newly_loaded = False
        self._postponed: Command | None = None
        # The fields of the status that last for several commands.
        self._hashes: list[int] | None = None
        self._update_report: dict[str, Any] | None = None
        self._evaluated_share: list[int] | None = None
        self._chunks: list[tuple[int, bytes]] = []

    def _create_state(self, parts: Sequence[Any], reserve_bytes: int, unfreeze: Any, data_mesh: Any) -> GroupState:
        if data_mesh is not None and not hasattr(data_mesh, "get_coordinate"):
            raise TypeError(f'data_mesh must be a DeviceMesh, such as mesh["dp"], got {type(data_mesh).__name__}')
        state = GroupState(parts, reserve_bytes, unfreeze)
        self._settings = Settings.from_environment()
        self._members = Members(self._settings.host, data_mesh)
        check_support(state, self._members, data_mesh, self._settings.is_elastic)
        return state

    def _create_accumulator(self) -> Accumulator:
        kind = ElasticAccumulator if self._settings.is_elastic else Accumulator
        return kind(self._state, self._members, self._settings.num_shards)

    def _gradient_norm(self, parameters: Sequence[Tensor]) -> float:
        parts = self._state.layout.parts
        copies = {id(parameter) for name, parameter in self._state.parameters if not parts[name].is_owned}
        owned = [parameter for parameter in parameters if id(parameter) not in copies]
        return gradient_norm(owned, partial(self._members.gather, "run.clip_grad_norm_"))

    def _connect(self) -> None:
        state = self._state
        members = self._members
        settings = self._settings
        self._plan_state()
        state.open()
        self._accumulator = self._create_accumulator()
        num_slices = self._accumulator.num_slices
        self._divide_data(num_slices)
        experiment = state, self._schedule, self._warnings, self._run_seed, self._trainer_settings
        self._identity = GroupIdentity(*experiment, members, num_slices, settings.is_elastic)
        self._agreement = Agreement(state, members)
        self._agreement.warn_about_parameters(self._warnings)
        self._agree()
        if state.meshes and state.meshes[0].device_type != "cpu":
            # Otherwise, each process's first random operation on a DTensor would broadcast the seed of position 0.
            dtensor_random.manual_seed(self._run_seed, state.meshes[0])
        self._column = Column(settings, state.local_shapes, state.device)
        # The program may have built the whole model before sharding it, and the rank checks the free memory next.
        release_freed_memory()
        self._shadow_bytes = saving.estimate_shadow_bytes(state)
        self._connection = Connection(num_slices, settings)
        self._host = cast(Host, self._connection)
        self._current = GroupStep(self._step_context(self._host), state, members, self._accumulator)
        self._stage_seeds.install(self._patches)
        # An elastic group refuses every use of a gradient in the inner loop.
        if not settings.is_elastic:
            refuse_clipping(state, lambda: self._current._results is not None, self._patches)
        has_dropout = any(isinstance(module, nn.Dropout) and module.p for _, module in state.submodules)
        self._needs_stage_seeds = has_dropout and state.has_stages and members.data_size < members.size

    def _seed(self, shard: int, micro_batch: int = 0) -> None:
        super()._seed(shard, micro_batch)
        self._stage_seeds.reset()

    def _divide_data(self, num_slices: int) -> None:
        num_shards = self._settings.num_shards
        for source in (phase.source for phase in self._schedule.phases):
            if isinstance(source, DatasetSource) and num_slices > num_shards and source.samples.batch_size % num_slices:
                raise SystemExit(
                    f"batch_size={source.batch_size} is not divisible into {num_shards} shards for each of the"
                    f" {self._members.data_size} members of data_mesh; use a multiple of {num_slices}, or fewer shards"
                )
            source.check_shards(num_slices)

    def _request(self, result: object) -> Reply:
        """Carry out commands until one of them needs the training loop."""
        if self._state.progress.step != self.step:
            self._end_update()
        fields: dict[str, Any] = {}
        while True:
            self._first_rank.on_request(self.step)
            command = self._postponed or self._connection.next_command({**self._program_status(), **fields})
            self._postponed = None
            if action := _ACTIONS.get(command["name"]):
                if self._is_newly_loaded:
                    self._is_newly_loaded = False
                    self._postponed = command
                    return Reply(LOAD_STATE)
                self._first_rank.in_first_group = command["in_first_group"]
                is_first = command["in_first_group"] and self._members.position == 0
                reply = Reply(action, is_first=is_first, details=command.get("shards"))
                self._first_rank.on_reply(reply)
                if interval := self._settings.audit_every:
                    self._accumulator.is_audited = (self.step + 1) % interval == 0
                    self._accumulator.is_recomputing = command["name"] == "recompute"
                if action in (COMPUTE, UPDATE, FINISH):
                    return reply
            fields = getattr(self, f"_on_{command['name']}")(command) or {}

    def _program_status(self) -> dict[str, Any]:
        if not self._has_state:
            return {"step": None, "shadow_bytes": self._shadow_bytes}
        state = self._state
        step = self._current
        end = None if step._is_inner_loop_pending else self._end_reason()
        is_evaluated = state.progress.evaluated_step == self.step
        return {
            "step": self.step,
            "trace": state.progress.trace.hex(),
            "shards": self._accumulator.sums.shards,
            "checksums": self._accumulator.checksums,
            "results": pack(self._chunks or [tuple(report) for report in step.reports]),
            "has_mean": step.mean is not None,
            "wants_evaluation": not is_evaluated and self._is_evaluation_due(is_last=end is not None),
            "evaluated_share": self._evaluated_share,
            "evaluation": metric_strings(state.evaluation) if is_evaluated else None,
            "end": end,
            "update": self._update_report,
            "hashes": self._hashes,
            "shadow_bytes": self._shadow_bytes,
        }

    def _end_reason(self) -> str | None:
        schedule = self._schedule
        if self.step >= schedule.total_steps or schedule.is_complete(self.step):
            return ""
        is_stopped = schedule.is_stopped or self._state.progress.stopped_with == schedule.total_steps
        return "the program called run.stop()" if is_stopped else None

    def _is_evaluation_due(self, is_last: bool) -> bool:
        if self._evaluation is None or not self.step:
            return False
        every = self._evaluation.every
        return "evaluate" in self._state.position or (every > 0 and (is_last or self.step % every == 0))

    def _complete_step(self, step: Step) -> None:
        self._current.update_context.close()
        self._has_left_loop = False
        if len(self._schedule.phases) > 1:
            # All members or none must go on to the next phase.
            self._is_stopping = any(self._members.gather("the end of a step", self._is_stopping))
        super()._complete_step(step)
        fields = self._status_fields
        total_steps = self._schedule.total_steps
        norm = fields["gradient_norm"]
        scale = fields["gradient_scale"]
        squares = math.inf if None in (norm, scale) else (norm * scale) ** 2
        not_finite = step._gradients.not_finite
        self._update_report = {
            "means": metric_strings(self._state.means),
            "num_samples": step.batch_size,
            "total_steps": total_steps if total_steps < UNKNOWN_STEPS else 0,
            "learning_rate": fields["learning_rate"],
            **self._current.digests,
            "gradient_squares": squares if math.isfinite(squares) else None,
            "skipped": not_finite.cause() if not_finite and fields["skipped"] else None,
            "verdict": fields["verdict"],
        }

    def _end_update(self) -> None:
        """Complete the state after an update, which includes any code between two phases."""
        self._state.progress.step = self.step
        self._state.progress.stopped_with = None
        self._agree()

    def _agree(self) -> None:
        self._hashes = None
        if self._agreement.check(self._is_stopping or self._schedule.is_stopped):
            self._on_end({})

    def _on_begin(self, command: Command) -> None:
        self._has_state = True

    def _on_load(self, command: Command) -> None:
        if command["is_first"]:
            self._identity.before_load()
            self._has_state = False
            self._hashes = None
            self._current.mean = None
            self._loader = saving.Loader(self._state, has_mean=bool(command["mean"]))
        loader = self._loader
        if loader is None or not loader.read(command["state"], command["mean"], command["is_last"]):
            return
        objects = loader.objects()
        self._state.load_objects(objects)
        self.step = self._state.progress.step
        self._is_stopping = False
        self._schedule.check_position(self.step)
        self._identity.check_origin(objects["origin"], self.step, command["is_checkpoint"])
        self._current.mean = loader.mean()
        self._loader = None
        self._has_state = self._is_newly_loaded = True

    def _on_save_state(self, command: Command) -> dict[str, Any]:
        return {"saved_bytes": saving.write_state(command["path"], self._state, self._identity.origin)}

    def _on_save_mean(self, command: Command) -> dict[str, Any]:
        assert self._current.mean is not None
        return {"saved_bytes": saving.write_mean(command["path"], self._state, self._current.mean)}

    def _on_hash(self, command: Command) -> None:
        state = self._state
        self._hashes = self._hashes or files.hash_terms(state.layout, state.saved_tensors, state.optimizers)

    def _on_reduce(self, command: Command) -> dict[str, Any]:
        if self._needs_stage_seeds and self._accumulator.sums.shards and not self._stage_seeds.has_seeded:
            self._warnings.warn(
                "stage seeds",
                "members with different layers get the same seed, so their dropout masks can be equal; in a pipeline"
                " without torch.distributed.pipelining, call torch.manual_seed(torch.initial_seed() + stage * 7919)"
                " before the forward pass",
            )
        self._current.mean = None
        try:
            tensors = self._column.reduce(command, self._accumulator.sums)
        except GroupError as error:
            return {"error": str(error)}
        slices, digest = merge_reports(unpack(command["results"]), self._accumulator.num_slices, self._state.stage)
        self._current.mean = Mean(tensors, slices, digest)
        return {}

    def _on_evaluate(self, command: Command) -> None:
        evaluation = self._evaluation
        assert evaluation is not None
        self._evaluated_share = [command["index"], command["count"]]
        self._chunks = []
        with self._state.protecting_parameters():
            for chunk, counts in assign_chunks(evaluation.evaluator.num_chunks, self._members, *self._evaluated_share):
                self._seed(self._accumulator.num_slices + 1 + chunk)
                payload = evaluation.chunk(chunk, self._state.modules).payload
                if counts:
                    self._chunks.append((chunk, payload))

    def _on_evaluated(self, command: Command) -> None:
        assert self._evaluation is not None
        payloads = merge_chunks(self._evaluation.evaluator, unpack(command["results"]))
        metrics = self._evaluate(Reply(COMBINE, payloads=payloads), self._accumulator.num_slices, None).metrics
        self._finish_evaluation(dict(sorted(metrics.items())))
        self._state.progress.evaluated_step = self.step
        self._evaluated_share = None
        self._chunks = []
        self._agree()

    def _on_end(self, command: Command) -> None:
        self._state.progress.stopped_with = self._schedule.total_steps

    def _finish(self) -> None:
        self._current._monitor.unwatch()
        self._accumulator.scaler.close()
        self._patches.close()
        self._column.close()
        super()._finish()

    def _detach(self) -> None:
        """Back up the state if the code between completed phases is about to run again."""
        if not self._has_finished:
            self._backup = create_file(length=0)
            saving.write_state(f"/proc/self/fd/{self._backup}", self._state, origin={})

    def _attach(self, has_state: bool) -> None:
        """Discard the changes since :meth:`_detach`."""
        self._state.fsdp.reshard()
        loader = saving.Loader(self._state, has_mean=False)
        loader.read(f"/proc/self/fd/{self._backup}")
        os.close(self._backup)
        self._state.load_objects(loader.objects())

    def _enter_phase(self, number: int) -> bool:
        if self._has_left_loop:
            raise RuntimeError(
                "a replica group cannot leave a training loop with break; give the phase a number of steps, or end"
                " training with run.stop()"
            )
        return super()._enter_phase(number)

    def _on_early_exit(self) -> None:
        # After an exception, the other members are elsewhere, so the step cannot be completed. The rank reports this.
        self._has_left_loop = True

    def _report_loop_exit(self, status: object) -> None:
        """Do nothing: the rank learns of a step with the next status."""
