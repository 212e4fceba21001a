"""Like ``python -m unittest``, but excludes the imported modules from garbage collection.

The frameworks create many objects on import. Each collection, and each run's search for schedulers, would visit
them all.
"""

import gc
import os
import sys
import unittest


class Program(unittest.TestProgram):
    def runTests(self):
        gc.freeze()
        gc.enable()
        super().runTests()


if __name__ == "__main__":
    sys.path[0] = os.getcwd()
    gc.disable()
    Program(module=None)
