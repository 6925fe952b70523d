"""The command group `vmpool pool`. Its commands are listed in `vmpool.cli.app.SUBCOMMANDS`."""

import typer

app = typer.Typer(
    no_args_is_help=True, help="Manage the pool: membership, settings, updates and backups."
)
