"""Train a neural Turing machine to copy a sequence of random bit vectors (Graves, Wayne and Danihelka, 2014).

muster run --nproc 2 ntm.py

The sequences have up to 8 vectors instead of the paper's 20, and the memory has 20x10 cells instead of 128x20. The
controller is feedforward, so the sequence can be kept nowhere but in the memory.
"""

import argparse
import random

import muster
import torch
import torch.nn.functional as F
from torch import Tensor, nn

NUM_BITS, MAX_LENGTH = 8, 8
NUM_ROWS, ROW_SIZE, HIDDEN_SIZE = 20, 10, 64
SHARD_SIZE = 16

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=400)
options = parser.parse_args()


def address(controls: Tensor, memory: Tensor, previous: Tensor) -> Tensor:
    """Return each head's weights over the rows of the memory: by content, then interpolated, shifted and sharpened."""
    key, strength, gate, shift, sharpness = controls.split([ROW_SIZE, 1, 1, 3, 1], dim=2)
    similarity = F.normalize(key, dim=2, eps=0.1) @ F.normalize(memory, dim=2, eps=0.1).mT
    # The offset makes an untrained head keep its position, which shortens training.
    weights = torch.lerp(previous, (F.softplus(strength) * similarity).softmax(2), (gate - 2).sigmoid())
    neighbors = torch.stack([weights.roll(-1, 2), weights, weights.roll(1, 2)], dim=3)
    weights = (neighbors * shift.softmax(2).unsqueeze(2)).sum(3)
    return ((1 + F.softplus(sharpness)) * (weights + 1e-8).log()).softmax(2)


class NeuralTuringMachine(nn.Module):
    """A controller with one write head and one read head."""

    def __init__(self) -> None:
        super().__init__()
        self.controller = nn.Sequential(nn.Linear(NUM_BITS + 1 + ROW_SIZE, HIDDEN_SIZE), nn.ReLU())
        self.heads = nn.Linear(HIDDEN_SIZE, 2 * (ROW_SIZE + 6))
        # At first, the write head tends to move forward. Without a preferred direction, training often stalls.
        nn.init.constant_(self.heads.bias[ROW_SIZE + 4], 2.0)
        self.contents = nn.Linear(HIDDEN_SIZE, 2 * ROW_SIZE)
        self.output = nn.Linear(ROW_SIZE, NUM_BITS)

    def forward(self, inputs: Tensor) -> Tensor:
        """Map inputs of shape (time, batch, bits + 1) to logits of shape (time, batch, bits)."""
        batch_size = inputs.shape[1]
        memory = inputs.new_zeros(batch_size, NUM_ROWS, ROW_SIZE)
        weights = inputs.new_zeros(batch_size, 2, NUM_ROWS)
        weights[:, :, 0] = 1
        reads = [inputs.new_zeros(batch_size, ROW_SIZE)]
        for vectors in inputs:
            hidden = self.controller(torch.cat([vectors, reads[-1]], dim=1))
            weights = address(self.heads(hidden).view(batch_size, 2, -1), memory, weights)
            write_weights, read_weights = weights.unsqueeze(3).unbind(1)
            erase, add = self.contents(hidden).unsqueeze(1).chunk(2, dim=2)
            memory = memory * (1 - write_weights * erase.sigmoid()) + write_weights * add.tanh()
            reads.append((read_weights * memory).sum(1))
        return self.output(torch.stack(reads[1:]))


def copy_random_bits(length: int, batch_size: int) -> tuple[Tensor, Tensor]:
    """Show the model new sequences, a delimiter, and then blanks. Returns its logits for the blanks, and the bits."""
    bits = torch.randint(2, (length, batch_size, NUM_BITS)).float()
    inputs = torch.zeros(2 * length + 1, batch_size, NUM_BITS + 1)
    inputs[:length, :, :NUM_BITS] = 2 * bits - 1
    inputs[length, :, NUM_BITS] = 1
    return model(inputs)[-length:], bits


@torch.no_grad()
def wrong_bits(length: int) -> float:
    logits, bits = copy_random_bits(length, 1000)
    return float(((logits > 0) != bits).float().mean())


torch.manual_seed(0)
model = NeuralTuringMachine()
optimizer = torch.optim.Adam(model.parameters(), 1e-2, betas=(0.9, 0.99))
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)

run = muster.Run(model, optimizer, schedule, shards=2)
for step in run.steps(count=options.steps):
    length = random.randint(1, MAX_LENGTH)  # the same on every rank
    for _ in step:  # each shard has its own random numbers
        loss = F.binary_cross_entropy_with_logits(*copy_random_bits(length, SHARD_SIZE))
        loss.backward()
        run.log(loss=loss)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    schedule.step()

if run.is_first:
    print(f"result: wrong_bits={wrong_bits(MAX_LENGTH):.6f} wrong_bits_twice_as_long={wrong_bits(2 * MAX_LENGTH):.6f}")
