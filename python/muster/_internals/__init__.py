"""The private names of other libraries that Muster uses, and the functions that it patches.

- ``library``: declares and verifies a name or a patch.
- ``pytorch``: tensors, modules, autograd, optimizers and data loaders.
- ``operators``: PyTorch's dispatcher and foreach kernels, for adapters and replica groups.
- ``distributed``: process groups.
- ``sharding``: FSDP, DTensor and pipelining, for replica groups.
- ``others``: libraries of which Muster needs only a few names.
- ``frames``: questions that only the call stack can answer.

Each adapter has an ``_internals`` module for its own framework.
"""
