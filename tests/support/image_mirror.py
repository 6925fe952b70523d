"""A local mirror of the catalog's cloud images, in each publisher's layout and checksum format."""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any, Final
from urllib.parse import urlsplit

from pool_master.shell.api import image_catalog
from pool_master.shell.api.image_catalog import DEFAULT_CATALOG

# The algorithm of each publisher, and the lines that its checksum file has for one file.
FORMATS: Final = {
    "debian": ("sha512", "{digest}  {name}\n"),
    "ubuntu": ("sha256", "{digest} *{name}\n"),
    "almalinux": ("sha256", "{digest}  {name}\n"),
    "rocky": ("sha256", "# {name}: {size} bytes\nSHA256 ({name}) = {digest}\n"),
}


def checksum_file(image: str, content: bytes) -> bytes:
    """Return the checksum file for a catalog image, which also lists files with similar names."""
    algorithm, lines = FORMATS[image.partition("-")[0]]
    name = DEFAULT_CATALOG.entries[image].file_name
    files = {f"{name}.manifest": b"manifest", name: content, f"old-{name}": b"old"}
    return "".join(
        lines.format(name=x, size=len(data), digest=hashlib.new(algorithm, data).hexdigest())
        for x, data in files.items()
    ).encode()


class Mirror:
    """The files below `directory`, served at `url`. `requests` has the requested paths."""

    def __init__(self, directory: Path, url: str) -> None:
        self.directory, self.url, self.requests = directory, url, list[str]()

    def catalog(self) -> str:
        """Return the default catalog with this mirror in place of each publisher."""
        default = Path(image_catalog.__file__).with_name("images.toml")
        return default.read_text().replace("https://", f"{self.url}/")

    def publish(self, image: str, content: bytes) -> Path:
        """Store a catalog image and its checksum file, and return the image's path."""
        entry = DEFAULT_CATALOG.entries[image]
        path, sums = (
            self.directory / "".join(urlsplit(url)[1:3]) for url in (entry.url, entry.checksum_url)
        )
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        sums.write_bytes(checksum_file(image, content))
        return path


@contextmanager
def serving_mirror(directory: Path, address: str = "127.0.0.1") -> Iterator[Mirror]:
    """Serve an empty mirror over HTTP during the block."""

    class Handler(SimpleHTTPRequestHandler):
        def log_message(self, *_: Any, **__: Any) -> None:
            mirror.requests.append(self.path)

    with ThreadingHTTPServer((address, 0), partial(Handler, directory=str(directory))) as server:
        mirror = Mirror(directory, f"http://{address}:{server.server_port}")
        thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
        thread.start()
        try:
            yield mirror
        finally:
            server.shutdown()
            thread.join()
