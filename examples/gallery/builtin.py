"""Gallery entries for built-in model families, which are trained with ``muster train``."""

from example import Example

EXAMPLES: list[Example] = []
