"""The fixed binary tree in which the gradients of a step's shards are summed. It equals the rank's tree."""

from collections.abc import Container

# A node, as its first shard and its end.
Node = tuple[int, int]


def children(node: Node) -> tuple[Node, Node]:
    """Return the children of an inner node. The size of the left one is a power of two."""
    start, end = node
    depth = (end - start - 1).bit_length()
    middle = start + 2 ** (depth - 1)
    return (start, middle), (middle, end)


def parent_and_sibling(node: Node, num_shards: int) -> tuple[Node, Node]:
    """Return the parent and the sibling of a node other than the root."""
    parent = (0, num_shards)
    while True:
        left, right = children(parent)
        if node in (left, right):
            return parent, right if node == left else left
        parent = left if node[1] <= left[1] else right


def merge_path(node: Node, held: Container[Node], num_shards: int) -> tuple[Node, list[Node]]:
    """Return the largest node that ``node`` completes, and the ``held`` nodes that are added to it, in order."""
    siblings = []
    while node != (0, num_shards):
        parent, sibling = parent_and_sibling(node, num_shards)
        if sibling not in held:
            break
        node = parent
        siblings.append(sibling)
    return node, siblings
