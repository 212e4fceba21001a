"""Decides what a program's file operations do. See ADR 81.

- ``intercept``: turns calls into operations.
- ``policies``: pure functions that decide about each operation.
- ``view``: the copy-on-write file system to which an operation may be diverted.
- ``guard``: applies the policies in a process that starts after its job has trained.
- ``copies`` and ``handles``: its copies of replaced files, and its treatment of the files that stay open.
- ``succession``: continues the files of training if each process chooses other paths for them.
- ``mirror``: copies a trainer's files into the first rank's own folder, if all trainers use another process's.
"""
