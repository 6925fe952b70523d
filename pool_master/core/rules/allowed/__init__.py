"""The allowed operations of each class."""
