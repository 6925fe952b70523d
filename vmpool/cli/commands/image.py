"""`vmpool image`: lists the image catalog, and downloads or refreshes its images."""

from typing import Annotated

import typer

from vmpool.client.installation import download_image
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal, table

app = typer.Typer(no_args_is_help=True, help="List, download and refresh cloud images.")


@app.command("list")
def list_images(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the images of the catalog, which `vmpool vm create --image` accepts."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        images = client.call("VM.get_images")
    if terminal.is_json:
        terminal.print_json(images)
        return
    listing = table("NAME", "DESCRIPTION", "USER", "DOWNLOADED")
    for image in images:
        is_downloaded = "yes" if image["template"] else "no"
        listing.add_row(image["name"], image["description"], image["user"], is_downloaded)
    terminal.out.print(listing)


@app.command()
def download(
    context: typer.Context,
    image: Annotated[str, typer.Argument(metavar="IMAGE", help="Name in the image catalog.")],
    *,
    refresh: Annotated[
        bool,
        typer.Option("--refresh", help="Replace the image if its publisher has a different one."),
    ] = False,
    sr: Annotated[
        str | None,
        typer.Option("--sr", metavar="SR", help="SR for the image. Default: the pool's."),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Download an image unless the pool has it, and print its template's UUID.

    Existing VMs do not change.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        before = {each["name"]: each["template"] for each in client.call("VM.get_images")}
        sr_ref = find(client, "SR", sr) if sr else ""
        template = download_image(client, terminal, image, sr=sr_ref, refresh=refresh)
        uuid = client.call("VM.get_uuid", template)
        if (old := before.get(image)) == template:
            terminal.print_note(f"{image} is {'up to date' if refresh else 'already downloaded'}.")
        elif old:
            command = f"vmpool vm destroy {client.call('VM.get_uuid', old)} --disks"
            terminal.print_note(f"No VM needs the previous template. To delete it, run: {command}")
    terminal.print_json({"ref": template, "uuid": uuid, "name": image})
    terminal.print_text(uuid)
