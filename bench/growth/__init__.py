"""Compares the cost of every CLI command and web UI view in pools of 100 and 1,000 VMs."""
