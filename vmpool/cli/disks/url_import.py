"""Import from a URL. The pool downloads the file, so no data passes through the CLI."""

from contextlib import closing
from pathlib import PurePath
from typing import Final
from urllib.parse import unquote, urlencode, urlsplit

from shared.xenapi.paths import FILE_PATH
from vmpool.cli.disks.contents import REFERENCE
from vmpool.client.errors import ApiError, Interrupted, OperationError
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.tasks import wait_for_task
from vmpool.client.transfers import UrlRequest

_SCHEMES: Final = ("https://", "http://")


def is_url(file: str) -> bool:
    """Return whether a FILE argument is an HTTP or HTTPS URL instead of a local path."""
    return file.startswith(_SCHEMES)


def url_file_name(url: str) -> str:
    """Return the last component of a URL's path, percent-decoded."""
    return unquote(PurePath(urlsplit(url).path).name)


def import_url(client: PoolClient, terminal: Terminal, url: str, **query: str) -> list[str]:
    """Make the pool import the file at a URL, and return the new VDI's or VMs' references.

    The function creates a task for the import, waits for it, and shows its progress. `query` has
    further parameters of the request, of which empty ones are omitted. An ISO image is refused.

    Raises:
        ApiError: The import failed.
        OperationError: The request was lost, so nothing was imported.
        Interrupted: The user pressed Ctrl-C. The task is cancelled, and leaves nothing behind.
    """
    name = url_file_name(url)
    task = str(client.call("task.create", f"Import {name}", ""))
    connection, session = client.connection()
    query = {key: value for key, value in query.items() if value}
    query |= {"url": url, "name": name, "session_id": session, "task_id": task, "iso": "refuse"}
    with closing(connection), client.translate_errors():
        connection.request("PUT", f"{FILE_PATH}?{urlencode(query)}")
        request = UrlRequest(client, task)
        try:
            with terminal.track_task(f"Importing {name}") as meter:
                result = wait_for_task(client, task, meter, on_poll=request.check)
        except ApiError as error:
            if request.is_abandoned and error.code == "TASK_CANCELLED":
                raise OperationError(
                    f"the pool did not begin the import of {name}, probably because its leader has "
                    "changed: repeat the command"
                ) from None
            raise
        except KeyboardInterrupt:
            client.call("task.cancel", task)
            raise Interrupted(f"the import of {name} was cancelled") from None
    return [*map(str, REFERENCE.findall(result.result))]
