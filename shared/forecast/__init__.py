"""The results and assumptions of a failover forecast."""
