"""The memory and CPU load of hosts, and which hosts can run a VM (placement.py)."""
