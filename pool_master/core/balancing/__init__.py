"""Automatic migrations that restore affinity or relieve an overloaded host."""
