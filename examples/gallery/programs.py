"""Gallery entries for small PyTorch programs: a GAN, reinforcement learning, capsules and a neural Turing machine."""

from example import Example

EXAMPLES: list[Example] = []
