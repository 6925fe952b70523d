"""Samples the host and its guests, and stores the metrics in a fixed-size file."""
