"""Tensor and device utilities. They import only ``_internals`` from the rest of the package.

- ``memory``: tensors in shared memory. ``placement`` restores the devices of deserialized tensors.
- ``dtensor`` and ``subclasses``: the plain tensors inside a sharded or quantized tensor.
- ``traversal``: the submodules, parameters and buffers of a module.
- ``checksum`` and ``clipping``: the checksum and the norm of gradients.
- ``host_reads`` and ``timestamps``: reading from a device, and timing it, with few synchronizations.
"""
