"""Leader election and leadership transfer."""
