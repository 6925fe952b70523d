"""This machine's part in a patch run: it reports its packages, and installs their updates.

`responder.py` is the entry point. The leader's machine coordinates the run as a job.
"""
