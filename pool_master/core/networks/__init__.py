"""API methods for networks, PIFs, bonds and VLANs, and the settings of the frame filter."""
