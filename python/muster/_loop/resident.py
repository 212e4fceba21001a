"""``ResidentBackend``: the state stays on the device, and the programs reduce the gradients among themselves."""

from contextlib import suppress

from muster._host.rank import COMMAND, CONTINUE, Reply, ShardResult, Status
from muster._loop.actions import Action, Compute, Update
from muster._loop.backend import ExitPoint
from muster._loop.host import HostBackend
from muster._probe.profiler import PROFILER, REDUCTION
from muster._reduction.exchange import Exchange, GroupExchange
from muster._reduction.resident import Resident
from muster._state.protection import Baseline


class ResidentBackend(HostBackend):
    """Extends the host's protocol with the commands for a state on a device.

    If the programs cannot form a process group, the rank falls back to the host copy. From then on, ``resident`` is
    None, and this backend behaves like its base class.
    """

    resident: Resident | None = None

    def next_action(self, result: ShardResult | None = None) -> Action:
        action = super().next_action(result)
        if self.resident:
            if isinstance(action, Compute):
                self.resident.exchange.timer.start()
            elif isinstance(action, Update):
                self.resident.begin_update()
        return action

    def before_save(self) -> None:
        if self.resident:
            self.resident.end_update()

    def leave_loop(self, point: ExitPoint) -> None:
        if self.resident:
            # If the device has failed, the rank must not be told that the state is in the shared memory.
            with suppress(RuntimeError):
                self._state.copy_to_host()
                super().leave_loop(point)
        else:
            super().leave_loop(point)

    def close(self) -> None:
        if self.resident:
            self.resident.close()
        super().close()

    def _prepare_device(self) -> None:
        context = self._context
        state = self._state
        settings = self.host.resident
        assert settings is not None
        state.is_resident = True
        state.moves_in_pieces = settings.get("moves_in_pieces", False)
        exchange = GroupExchange(state, self.host.num_shards, context.reads, context.warnings)
        self.resident = Resident(state, exchange, settings, self._use_host_copy, self._pause_update)
        if settings["segments"] is not None:
            state.shard_optimizers(self.resident)
            state.hold(settings["segments"], loads_missing=False)

    def _create_exchange(self) -> Exchange:
        return self.resident.exchange if self.resident else super()._create_exchange()

    def _create_baseline(self) -> Baseline:
        if self.resident and not self._state.table_indices:
            return Baseline(self.resident.exchange.spare_views())
        return super()._create_baseline()

    def _request(self, message: ShardResult | Status) -> Reply:
        reply = super()._request(message)
        while reply.action == COMMAND:
            assert self.resident is not None
            reply = super()._request(self.resident.execute(reply.details))
        return reply

    def _evaluate(self, reply: Reply) -> ShardResult:
        try:
            return super()._evaluate(reply)
        except Exception:
            if self.resident:
                # Let the rank save a checkpoint before the job fails.
                self.leave_loop("before_update")
            raise

    def _use_host_copy(self) -> None:
        """Stop keeping the state only on the device, because the programs cannot form a process group."""
        self._state.copy_to_host()
        self.resident = None
        self._state.is_resident = False
        self._step._exchange = self._create_exchange()

    def _pause_update(self, number: int) -> None:
        """Wait in ``optimizer.step()`` until the ranks have exchanged the parameters that it has updated."""
        with PROFILER.within(REDUCTION):
            reply = self._request(Status(self._state.means, {**self._step._gradients.status(), "pause": number}))
        assert reply.action == CONTINUE, reply
