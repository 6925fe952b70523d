"""XenServer's `xe` commands, which `run` (command.py) dispatches."""
