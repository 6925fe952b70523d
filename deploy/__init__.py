"""Part of vmpool: the tools that set up, package and release it, and the lab of real hosts.

The directory also has the demonstration for `make run` (demo.sh), commented example configurations,
systemd units, and Prometheus alert rules with a Grafana dashboard.
"""
