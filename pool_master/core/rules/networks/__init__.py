"""VIFs, PIFs, MAC addresses, the migration network, and the mapping of another pool's networks."""
