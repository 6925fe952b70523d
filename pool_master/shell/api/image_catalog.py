"""Reads the image catalog: the site's file if it exists, and otherwise images.toml of this package.

The site's file is read for each call, so a change needs no restart.
"""

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pool_master.core.vm.installation.images import CatalogEntry, parse_catalog
from shared.process.documents import read_toml_file
from shared.xenapi.errors import OperationNotAllowed


@dataclass(frozen=True, slots=True)
class Catalog:
    """The images by name. `is_from_site` means that an administrator has written their URLs."""

    entries: dict[str, CatalogEntry]
    is_from_site: bool


DEFAULT_CATALOG: Final = Catalog(
    parse_catalog(read_toml_file(Path(__file__).with_name("images.toml"))), is_from_site=False
)


async def read_catalog(site_file: str) -> Catalog:
    """Return the catalog in `site_file`, or the default one if that is empty or does not exist.

    Raises:
        OperationNotAllowed: the file is unreadable or invalid.
    """
    return await asyncio.to_thread(_read, Path(site_file)) if site_file else DEFAULT_CATALOG


def _read(path: Path) -> Catalog:
    try:
        return Catalog(parse_catalog(read_toml_file(path)), is_from_site=True)
    except FileNotFoundError:
        return DEFAULT_CATALOG
    except (OSError, ValueError) as error:
        raise OperationNotAllowed(
            f"the image catalog {path} on the leader cannot be used ({error}): correct or remove it"
        ) from error
