"""Train a small character-level GPT, and generate text with it.

muster run --nproc 2 letters.py
"""

import sys
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import Dataset

CONTEXT, WIDTH, LAYERS = 64, 64, 2

torch.manual_seed(0)
text = (Path(__file__).parent / "../gpt2/genesis.txt").read_text()
letters = sorted(set(text))
tokens = torch.tensor([letters.index(letter) for letter in text])


class Windows(Dataset[tuple[Tensor, Tensor]]):
    """Fixed-length windows of the text, each paired with its next-character targets."""

    def __len__(self) -> int:
        return (len(tokens) - 1) // CONTEXT

    def __getitem__(self, number: int) -> tuple[Tensor, Tensor]:
        window = tokens[number * CONTEXT : (number + 1) * CONTEXT + 1]
        return window[:-1], window[1:]


class CharGpt(nn.Module):
    """A transformer that predicts the next character at each position."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(len(letters), WIDTH)
        self.positions = nn.Embedding(CONTEXT, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, LAYERS, enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, len(letters))

    def forward(self, windows: Tensor) -> Tensor:
        length = windows.shape[1]
        causal_mask = torch.full((length, length), float("-inf")).triu(1)
        return self.head(self.layers(self.letters(windows) + self.positions.weight[:length], causal_mask))


model = CharGpt()
optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
run = muster.Run(model, optimizer)
epochs = float(sys.argv[1]) if len(sys.argv) > 1 else 4
for step in run.steps(Windows(), batch_size=32, epochs=epochs):
    for windows, targets in step:
        loss = F.cross_entropy(model(windows).flatten(0, 1), targets.flatten())
        loss.backward()
        run.log(loss=loss)
    optimizer.step()

if run.is_first:
    model.eval()
    generated = tokens[:CONTEXT]
    for _ in range(200):
        probabilities = model(generated[None, -CONTEXT:])[0, -1].softmax(0)
        generated = torch.cat([generated, probabilities.multinomial(1)])
    print("".join(letters[token] for token in generated[CONTEXT:]))
