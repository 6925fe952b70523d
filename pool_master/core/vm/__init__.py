"""API methods of the VM class, and the `Saga` (saga.py) of each operation that hosts execute.

Each method is declared as one function (pool_master/core/rules/calls.py).
"""
