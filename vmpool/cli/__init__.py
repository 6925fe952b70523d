"""The `vmpool` command.

app.py lists all subcommands, and loads only the one that is invoked. root.py defines the global
options, suggestions.py names the right command for a wrong one, and completion.py completes the
names of objects in the shell. All commands follow the conventions in docs/reference/cli.md.
"""
