"""`VM.install`, which creates a complete VM or nothing: its request, its plan and its steps."""
