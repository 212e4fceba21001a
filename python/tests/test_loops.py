"""Tests that common PyTorch training techniques match a plain loop bitwise, even after a crash during an update."""

from __future__ import annotations

import copy
import unittest
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import muster
import pytest
import torch
from launch_plans import planned
from muster._data.samples import Samples
from muster._host.rank import LOAD_STATE, UPDATE, InProcessHost, Rank, Reply, ShardResult, Status
from torch import Tensor, nn
from torch.utils.data import IterableDataset, TensorDataset

SEED = 2
DATA = TensorDataset(torch.arange(12) % 5, torch.linspace(-1, 1, 12))


class WordModel(nn.Module):
    """An embedding and a linear layer, with constant buffers that float32 storage or averaging would round."""

    def __init__(self, is_sparse: bool = False, is_tied: bool = False) -> None:
        super().__init__()
        self.table = nn.Embedding(5, 5, sparse=is_sparse)
        self.norm = nn.BatchNorm1d(5)
        self.layer = nn.Linear(5, 5)
        if is_tied:
            self.layer.weight = self.table.weight
        self.register_buffer("large", torch.tensor([(1 << 40) + 1]))
        self.register_buffer("exact", torch.tensor([0.1], dtype=torch.float64))
        self.register_buffer("thirds", torch.linspace(0, 1, 100))

    def forward(self, words: Tensor) -> Tensor:
        return torch.as_tensor(self.layer(self.norm(self.table(words))).sum(1))


@dataclass
class Job:
    """A model with its optimizer and update procedure."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    others: list[Any] = field(default_factory=list)
    scaler: Any = None
    is_clipped: bool = False
    average: Any = None
    context: Callable[[], Any] = torch.enable_grad

    def backward(self, words: Tensor, values: Tensor) -> None:
        with self.context():
            loss = (self.model(words) - values).square().mean()
        (self.scaler.scale(loss) if self.scaler else loss).backward()

    def update(self) -> None:
        if self.scaler:
            self.scaler.unscale_(self.optimizer)
        if self.is_clipped:
            nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)
        if self.scaler:
            self.scaler.step(self.optimizer)
            self.scaler.update()
        else:
            self.optimizer.step()
        if self.average:
            self.average.update_parameters(self.model)


def plain() -> Job:
    model = WordModel()
    return Job(model, torch.optim.Adam(model.parameters(), 0.1))


def clipped() -> Job:
    return Job(**{**vars(plain()), "is_clipped": True})


def groups() -> Job:
    model = WordModel()
    slow = {"params": list(model.table.parameters()), "lr": 0.01, "weight_decay": 0.1}
    rest = {"params": [*model.norm.parameters(), *model.layer.parameters()]}
    return Job(model, torch.optim.AdamW([slow, rest], 0.1))


def averaged() -> Job:
    job = plain()
    job.average = torch.optim.swa_utils.AveragedModel(job.model)
    job.others = [job.average]
    return job


def tied() -> Job:
    model = WordModel(is_tied=True)
    return Job(model, torch.optim.SGD(model.parameters(), 0.01, momentum=0.9))


def frozen() -> Job:
    model = WordModel()
    model.table.requires_grad_(False)
    return Job(model, torch.optim.Adam(model.parameters(), 0.1))


def sparse() -> Job:
    model = WordModel(is_sparse=True)
    return Job(model, torch.optim.SGD(model.parameters(), 0.01))


def scaled() -> Job:
    job = clipped()
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    job.others = [scaler]
    job.scaler = scaler
    job.context = lambda: torch.autocast("cpu", torch.bfloat16)
    return job


def compiled() -> Job:
    job = plain()
    # This backend runs only the compiler front end, so no C++ compiler is needed.
    job.model = torch.compile(job.model, backend="aot_eager")
    return job


JobFactory = Callable[[], Job]


def make_job(kind: JobFactory) -> Job:
    """Build a job with a fixed seed."""
    torch.manual_seed(SEED)
    return kind()


class RecoveredHost(InProcessHost):
    """Simulates the Muster rank (the host) after its program crashed mid-update. The new program redoes the update."""

    def __init__(self, crashed: InProcessHost, step: int, memory: Tensor) -> None:
        super().__init__(crashed.num_shards, crashed._total_steps, len(crashed._gradient), len(memory))
        self.memory.copy_(memory)
        self.step = step
        self._is_new = True
        self._payloads = crashed._payloads

    def request(self, step: int, result: ShardResult | Status) -> Reply:
        if self._is_new:
            self._is_new = False
            return Reply(UPDATE, payloads=self._payloads)
        return super().request(step, result)


class FastForwardHost(InProcessHost):
    """A host that replaces a program's state, in the middle of a step, with the state from a later step."""

    def __init__(self, ahead: InProcessHost, step: int, memory: Tensor) -> None:
        num = len(ahead._gradient)
        super().__init__(ahead.num_shards, ahead._total_steps, num, len(memory))
        self._state_ahead: Tensor | None = memory[num:]
        self._step_ahead = step

    def request(self, step: int, result: ShardResult | Status) -> Reply:
        if isinstance(result, ShardResult) and result.shard == 1 and step == 1 and self._state_ahead is not None:
            self.memory[len(self._gradient) :] = self._state_ahead
            self._state_ahead = None
            self._sums.clear()
            return Reply(LOAD_STATE, step=self._step_ahead)
        return super().request(step, result)


def weights(job: Job) -> dict[str, Tensor]:
    tensors = {**job.model.state_dict(), **(job.average.state_dict() if job.average else {})}
    return {name.replace("_orig_mod.", ""): tensor.clone() for name, tensor in tensors.items()}


def train(
    job: Job, shards: int = 1, host: InProcessHost | None = None, crash_at: int = -1, kind: Any = RecoveredHost
) -> InProcessHost:
    """Train the job and return its host, the in-process stand-in for a Muster rank.

    If ``crash_at`` is set, simulate a crash during that step's update and return a host to resume from.
    """
    run = muster.Run(job.model, job.optimizer, *job.others, shards=shards)
    with mock.patch("muster._loop.handshake.create_host", return_value=host) if host else mock.MagicMock():
        for step in run.steps(DATA, batch_size=6, epochs=3):
            for words, values in step:
                job.backward(words, values)
            assert isinstance(run._loop.backend.host, InProcessHost)
            if run.step == crash_at:
                # Save the mean gradient too, because the update may clip it in place. A real rank resends it.
                memory = run._loop.backend.host.memory.clone()
                job.update()
                return kind(run._loop.backend.host, run.step, memory)
            job.update()
    assert isinstance(run._loop.backend.host, InProcessHost)
    return run._loop.backend.host


class TrainingLoopTest(unittest.TestCase):
    kinds: tuple[JobFactory, ...] = (plain, clipped, groups, averaged, tied, frozen, sparse)

    def assert_same(
        self, found: dict[str, Tensor], expected: dict[str, Tensor], kind: JobFactory, error: float = 0
    ) -> None:
        self.assertEqual(found.keys(), expected.keys())
        for name, tensor in expected.items():
            is_same = torch.allclose(found[name], tensor, 0, error) if error else torch.equal(found[name], tensor)
            self.assertTrue(is_same, (kind.__name__, name, found[name], tensor))

    def test_one_shard_is_bitwise_identical_to_a_plain_loop(self) -> None:
        samples = Samples(DATA, 6, SEED)
        for kind in self.kinds:
            job = make_job(kind)
            before = weights(job)
            for step in range(6):
                job.optimizer.zero_grad()
                job.backward(*samples.read(step, 0, 1))
                job.update()
            expected = weights(job)
            self.assertFalse(torch.equal(expected["layer.weight"], before["layer.weight"]), kind)
            job = make_job(kind)
            train(job)
            self.assert_same(weights(job), expected, kind)

    def test_interrupted_update_is_redone_with_identical_results(self) -> None:
        for kind in self.kinds:
            job = make_job(kind)
            train(job, shards=3)
            expected = weights(job)
            for name in ("large", "exact", "thirds"):
                self.assertTrue(torch.equal(expected[name], getattr(WordModel(), name)), (kind, name))
            crashed = train(make_job(kind), shards=3, crash_at=3)
            job = make_job(kind)
            train(job, host=crashed)
            self.assert_same(weights(job), expected, kind)

    def test_state_received_during_a_step_replaces_the_current_state(self) -> None:
        for kind in self.kinds:
            job = make_job(kind)
            train(job, shards=3)
            expected = weights(job)
            ahead = train(make_job(kind), shards=3, crash_at=4, kind=FastForwardHost)
            job = make_job(kind)
            train(job, host=ahead)
            self.assert_same(weights(job), expected, kind)

    @pytest.mark.full
    def test_tensors_copied_as_on_a_gpu_give_identical_results(self) -> None:
        self.addCleanup(torch.use_deterministic_algorithms, False)
        for kind in self.kinds:
            job = make_job(kind)
            train(job, shards=3)
            expected = weights(job)
            with (
                mock.patch("muster._tensors.memory._HOST_DEVICE_TYPE", "none"),
                mock.patch("muster._reduction.exchange.is_on_device") as on_device,
            ):
                for host_type in (RecoveredHost, FastForwardHost):
                    crashed = train(make_job(kind), shards=3, crash_at=3, kind=host_type)
                    job = make_job(kind)
                    train(job, host=crashed)
                    self.assert_same(weights(job), expected, kind)
                    self.assertTrue(on_device.called)


@unittest.skipUnless(hasattr(torch.amp, "GradScaler"), "this PyTorch has no GradScaler for CPUs")
class ScaledLoopTest(TrainingLoopTest):
    kinds = (scaled,)


@unittest.skipUnless(hasattr(torch, "compile"), "this PyTorch has no torch.compile")
class CompiledLoopTest(TrainingLoopTest):
    kinds = (compiled,)


class ResultsTest(unittest.TestCase):
    def test_changes_after_the_last_step_do_not_affect_the_state(self) -> None:
        job = make_job(plain)
        host = train(job, shards=3)
        before = host.memory.clone()
        for parameter in job.model.parameters():
            parameter.data.fill_(7)
            for value in job.optimizer.state[parameter].values():
                value.fill_(7)
        self.assertTrue(torch.equal(host.memory, before))

    def test_any_number_of_metrics_is_averaged(self) -> None:
        job = make_job(plain)
        run = muster.Run(job.model, job.optimizer, shards=3)
        for step in run.steps(DATA, batch_size=6, epochs=1):
            for words, values in step:
                job.backward(words, values)
                run.log(**{f"a metric with a long name {number}": number + len(words) for number in range(900)})
            job.update()
            self.assertEqual(run.means["a metric with a long name 7"], 9)
            self.assertEqual(len(run.means), 900)


class MisuseTest(unittest.TestCase):
    def setUp(self) -> None:
        self.model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.1)
        self.data = TensorDataset(torch.zeros(4, 1))

    def test_unsupported_optimizers_are_rejected_by_name(self) -> None:
        with self.assertRaisesRegex(TypeError, "LBFGS cannot step on averaged .* such as Adam"):
            muster.Run(self.model, torch.optim.LBFGS(self.model.parameters()))

    def test_complex_parameter_is_rejected_with_advice_that_works(self) -> None:
        self.model.gains = nn.Parameter(torch.ones(2, dtype=torch.complex64))
        with self.assertRaisesRegex(TypeError, "gains is torch.complex64, .* torch.view_as_real"):
            muster.Run(self.model, self.optimizer)

    def test_other_dtypes_are_rejected_with_advice(self) -> None:
        with self.assertRaisesRegex(TypeError, r"0.weight is torch.float64; .* call model.float\(\)"):
            muster.Run(self.model.double(), self.optimizer)

    def test_empty_and_iterable_datasets_are_rejected(self) -> None:
        class Stream(IterableDataset[int]):
            def __len__(self) -> int:
                return 3

            def __iter__(self) -> Iterator[int]:
                return iter(range(3))

        for data, error in ((TensorDataset(torch.zeros(0, 1)), "its length is 0"), (Stream(), "Stream has no length")):
            with self.assertRaisesRegex((TypeError, ValueError), error):
                next(muster.Run(self.model, self.optimizer).steps(data, 2, 1))

    def test_dataset_shorter_than_in_the_saved_state_is_rejected(self) -> None:
        run = muster.Run(self.model, self.optimizer, shards=1)
        next(run.steps(self.data, 2, 4))
        assert isinstance(run._loop.backend.host, InProcessHost)
        run._loop.backend.host.step = 0
        with (
            mock.patch("muster._loop.handshake.create_host", return_value=run._loop.backend.host),
            self.assertRaisesRegex(RuntimeError, "length 4, .* 3"),
        ):
            next(muster.Run(self.model, self.optimizer).steps(TensorDataset(torch.zeros(3, 1)), 2, 4))

    def test_second_loop_is_rejected(self) -> None:
        run = muster.Run(self.model, self.optimizer, shards=1)
        next(run.steps(self.data, 2, 1))
        with self.assertRaisesRegex(RuntimeError, "one loop for all epochs"):
            next(run.steps(self.data, 2, 1))

    def test_undeclared_unfrozen_or_added_parameters_are_rejected(self) -> None:
        def unfreeze() -> None:
            self.model.requires_grad_(True)

        def add() -> None:
            self.optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(1))]})

        self.model[0].requires_grad_(False)
        for change, error in ((unfreeze, "0.weight was frozen"), (add, "a parameter was added")):
            run = muster.Run(self.model, self.optimizer, shards=1)
            with self.assertRaisesRegex(RuntimeError, f"{error} .* unfreeze="):
                for step in run.steps(self.data, 2, 1):
                    for (values,) in step:
                        self.model(values).sum().backward()
                    change()
                    self.optimizer.step()

    def test_parameter_shape_change_is_rejected(self) -> None:
        job = make_job(plain)
        run = muster.Run(job.model, job.optimizer, shards=1)
        with self.assertRaisesRegex(RuntimeError, r"layer.weight changed shape from .* to \[9, 9\]"):
            for step in run.steps(DATA, batch_size=8, epochs=1):
                for words, values in step:
                    job.backward(words, values)
                job.update()
                job.model.layer.weight.data = torch.zeros(9, 9)

    def test_optimizer_or_scheduler_step_in_the_inner_loop_is_rejected(self) -> None:
        schedule = torch.optim.lr_scheduler.StepLR(self.optimizer, 100)
        for part in (self.optimizer, schedule):
            run = muster.Run(self.model, self.optimizer, schedule, shards=1)
            with self.assertRaisesRegex(RuntimeError, "the inner loop changed .* in the outer loop"):
                for step in run.steps(self.data, 2, 1):
                    for (values,) in step:
                        self.model(values).sum().backward()
                        part.step()

    def test_moving_average_in_a_frozen_parameter_is_rejected(self) -> None:
        teacher = copy.deepcopy(self.model).requires_grad_(False)
        run = muster.Run(self.model, teacher, self.optimizer, shards=1)
        with self.assertRaisesRegex(RuntimeError, "1.0.weight is frozen but has changed.* requires_grad on"):
            for step in run.steps(self.data, 2, 1):
                for (values,) in step:
                    self.model(values).sum().backward()
                for parameter, other in zip(teacher.parameters(), self.model.parameters(), strict=True):
                    parameter.data.mul_(0.9).add_(0.1 * other.data + 0.1)

    def test_second_run_on_a_rank_is_rejected(self) -> None:
        # The rank would never reply to a second connection.
        is_on_a_rank = planned(kind="run", socket="none")
        with (
            is_on_a_rank,
            mock.patch.object(Rank, "is_connected", True),
            self.assertRaisesRegex(RuntimeError, "one muster"),
        ):
            next(muster.Run(self.model, self.optimizer).steps(self.data, 8, 1))

    def test_shared_tensors_are_stored_once(self) -> None:
        state = muster.Run(self.model, self.model[1], self.optimizer)._state
        names = [name for name, _ in state.tensors[: state.num_model_tensors]]
        self.assertEqual(names, ["0.0.weight", "0.0.bias", "0.1.weight", "0.1.bias"])

    def test_replaced_parameter_data_is_saved(self) -> None:
        run = muster.Run(self.model, self.optimizer, shards=1)
        for step in run.steps(self.data, 2, 1):
            for (values,) in step:
                self.model(values).sum().backward()
            self.model[0].weight.data = torch.full((1, 1), 7.0)
        assert isinstance(run._loop.backend.host, InProcessHost)
        self.assertEqual(float(run._loop.backend.host.memory[len(run._loop.backend.host._gradient)]), 7)
