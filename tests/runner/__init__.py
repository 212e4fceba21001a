"""The test runner behind ``sh scripts/test.sh SUITE``. It uses only the standard library.

- ``catalog`` lists the suites. ``suite`` has their interface, which ``rust``, ``python`` and ``commands`` implement.
- ``tiers`` runs the suites of a tier, and ``inventory`` checks that every test is in one.
- ``changes`` chooses the tests for ``--changed``, and ``lint`` runs the linters.
- ``reports`` reads the results, and rejects unexpected skips.
- ``environments``, ``cuda_stubs`` and ``tools`` install what the tests need.
"""
