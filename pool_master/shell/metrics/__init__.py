"""Host metrics for dashboards and Prometheus, and log downloads."""
