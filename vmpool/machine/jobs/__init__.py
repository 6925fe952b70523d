"""The jobs that run on the leader's machine, and the steps that they request from others.

The package also copies the event consumers into the plan (consumers.py).
"""
