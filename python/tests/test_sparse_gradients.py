"""Tests of sparse gradients in a single process: their sum, their checks, and the combinations that are refused."""

import copy
import unittest
from unittest import mock

import muster
import torch
from loops import captured_warnings
from muster._tensors import memory
from muster._tensors.sparse import coalesce
from restart_simulation import flat_weights, run_program
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

ITEMS = torch.tensor([3, 3, 7, 1, 3, 9, 9, 0, 2, 3, 5])
LOADER = DataLoader(TensorDataset(ITEMS), batch_size=8)


def table(**options):
    torch.manual_seed(0)
    return nn.Embedding(12, 4, sparse=True, **options)


def loss_of(model, items):
    return (model(items).float() - 1).square().mean()


def train(model, optimizer, loss=loss_of, after=None, shards=3, **options):
    run = muster.Run(model, optimizer, shards=shards)
    with captured_warnings():
        for step in run.steps(LOADER, epochs=2, **options):
            for (items,) in step:
                loss(model, items).backward()
            if after:
                after(run)
            optimizer.step()
    return run


def plain_weights(model, create_optimizer, loss=loss_of):
    model = copy.deepcopy(model)
    optimizer = create_optimizer(model.parameters())
    for (items,) in [*LOADER, *LOADER]:
        optimizer.zero_grad()
        loss(model, items).backward()
        optimizer.step()
    return model.weight


def adagrad(parameters):
    return optim.Adagrad(parameters, 0.1)


class FlaggedAdagrad(optim.Optimizer):
    """Remembers in an attribute that it has created its state, whose form depends on the gradient."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.is_initialized = False

    @torch.no_grad()
    def step(self):
        (weight,) = self.param_groups[0]["params"]
        gradient = weight.grad.to_dense()
        squares = gradient.square().mean(1, keepdim=True) if weight.grad.is_sparse else gradient.square()
        key = "by_row" if weight.grad.is_sparse else "sum"
        if not self.is_initialized:
            self.state[weight][key] = torch.full_like(squares, 1e-4)
        self.is_initialized = True
        weight -= 0.1 * gradient / self.state[weight][key].add_(squares).sqrt()


class SparseGradientTest(unittest.TestCase):
    def test_coalescing_equals_that_of_pytorch(self):
        for shape, sparse_dim in [((5, 3, 2), 1), ((5,), 1), ((5, 5), 2)]:
            indices = torch.randint(5, (sparse_dim, 40))
            values = torch.randint(9, (40, *shape[sparse_dim:])).float()
            tensor = torch.sparse_coo_tensor(indices, values, shape, check_invariants=True)
            self.assertTrue(torch.equal(coalesce(tensor).indices(), tensor.coalesce().indices()))
            self.assertTrue(torch.equal(coalesce(tensor).values(), tensor.coalesce().values()))

    def test_uneven_shards_and_micro_batches_give_the_plain_loops_sparse_mean(self):
        model = table()
        expected = plain_weights(model, adagrad)
        layouts = []
        train(
            model,
            adagrad(model.parameters()),
            after=lambda _: layouts.append(model.weight.grad.layout),
            micro_batch_size=2,
        )
        self.assertEqual(layouts, [torch.sparse_coo] * 4)
        torch.testing.assert_close(model.weight, expected)

    def test_table_takes_no_space_for_a_gradient(self):
        model = nn.Sequential(table(), nn.Linear(4, 2))
        self.assertEqual(train(model, optim.SGD(model.parameters(), 0.1))._state.num_elements, 10)

    def test_memory_of_a_large_tensor_is_freed_while_it_moves_unless_the_program_refers_to_it(self):
        for keeps_references in (False, True):
            model = nn.Embedding(1 << 20, 5, sparse=True)
            optimizer = optim.Adagrad(model.parameters(), initial_accumulator_value=1)
            expected = [model.weight.detach().clone(), torch.ones_like(model.weight)]
            kept = [model.weight.data, optimizer.state[model.weight]["sum"]] if keeps_references else expected
            with mock.patch.object(memory, "_advise_pages", wraps=memory._advise_pages) as free:
                train(model, optimizer)
            self.assertEqual(free.call_count, 0 if keeps_references else 4)
            torch.testing.assert_close(kept, expected, rtol=0, atol=0)
            moved = [model.weight[12:], optimizer.state[model.weight]["sum"][12:]]
            torch.testing.assert_close(moved, [tensor[12:] for tensor in expected], rtol=0, atol=0)

    def test_gradient_that_is_dense_in_only_some_shards_gives_a_dense_mean(self):
        def loss(model, items):
            is_dense = 9 in items
            rows = model.weight[items] if is_dense else nn.functional.embedding(items, model.weight, sparse=True)
            return (rows - 1).square().mean()

        for is_declared in (True, False):
            model = table()
            model.sparse = is_declared
            expected = plain_weights(model, adagrad, loss)
            train(model, adagrad(model.parameters()), loss)
            torch.testing.assert_close(model.weight, expected)

    def test_flag_that_the_first_step_sets_survives_a_restart(self):
        def program():
            model = table()
            train(model, FlaggedAdagrad(model.parameters()), shards=1)
            return model.weight

        self.assertTrue(torch.equal(run_program(program, crashes=[2])[0], plain_weights(table(), FlaggedAdagrad)))

    def test_state_for_an_undeclared_sparse_gradient_names_the_declaration(self):
        def loss(model, items):
            return nn.functional.embedding(items, model.weight, sparse=True).square().mean()

        model = nn.Linear(4, 12, bias=False)
        with self.assertRaisesRegex(RuntimeError, "sparse gradient of weight .* set `self.sparse = True`"):
            train(model, FlaggedAdagrad(model.parameters()), loss)
        model.sparse = True
        self.assertEqual(train(model, FlaggedAdagrad(model.parameters()), loss).step, 4)

    def test_half_precision_table_is_trained_and_restored(self):
        def program():
            model = table(dtype=torch.bfloat16)
            train(model, optim.SparseAdam(model.parameters(), 0.1))
            return flat_weights(model)

        expected = plain_weights(table(dtype=torch.bfloat16).float(), lambda each: optim.SparseAdam(each, 0.1))
        found = run_program(program)[0]
        # The forward pass has 8 bits of precision.
        torch.testing.assert_close(found, expected.flatten(), atol=0.03, rtol=0)
        self.assertTrue(torch.equal(run_program(program, crashes=[1, 3])[0], found))

    def test_clipping_uses_the_norm_of_the_summed_rows(self):
        model = table()
        norms = []

        def clip(run):
            before = model.weight.grad.to_dense().norm()
            norms.append(
                (
                    float(before),
                    float(run.clip_grad_norm_(model.parameters(), 0.1)),
                    float(model.weight.grad.to_dense().norm()),
                )
            )

        train(model, optim.SGD(model.parameters(), 0.1), after=clip, shards=1)
        for before, reported, after in norms:
            self.assertAlmostEqual(reported, before, places=4)
            self.assertAlmostEqual(after, 0.1, places=4)

    def test_non_finite_row_is_named_and_not_applied(self):
        def loss(model, items):
            return (model(items) / (items[:, None] - 7)).mean()

        model = table()
        with self.assertRaisesRegex(FloatingPointError, r"shard 1 is not finite \(inf in weight, row 7\)"):
            train(model, optim.SGD(model.parameters(), 0.1), loss)
        self.assertTrue(torch.equal(model.weight, table().weight))

    def test_optimizer_that_needs_dense_gradients_names_the_remedy(self):
        model = table()
        with self.assertRaisesRegex(TypeError, "weight has a sparse gradient, which AdamW cannot .* sparse=False"):
            train(model, optim.AdamW(model.parameters()))

    def test_program_may_make_the_gradient_dense_itself(self):
        model = table()
        model.sparse = False
        expected = plain_weights(model, optim.AdamW)
        model.sparse = True
        train(
            model,
            optim.AdamW(model.parameters()),
            after=lambda _: setattr(model.weight, "grad", model.weight.grad.to_dense()),
        )
        torch.testing.assert_close(model.weight, expected)

    def test_too_many_rows_are_refused_by_name(self):
        model = table()
        with (
            mock.patch("muster._results.MAX_ENTRIES_BYTES", 16),
            self.assertRaisesRegex(ValueError, "the largest is the gradient of weight: use a smaller batch"),
        ):
            train(model, optim.SGD(model.parameters(), 0.1))

    def test_max_norm_is_named_with_its_parameter(self):
        model = nn.Sequential(table(max_norm=1.0))
        with self.assertRaisesRegex(RuntimeError, "changed the parameter 0.weight, .* remove max_norm"):
            train(model, optim.SGD(model.parameters(), 0.1))
