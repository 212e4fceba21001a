"""Gallery entries for vision programs and for programs that start from pretrained models."""

from example import Example

EXAMPLES: list[Example] = []
