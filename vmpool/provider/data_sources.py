"""The data sources, which find an image, network, SR or host by its name or UUID."""

from dataclasses import dataclass
from typing import Final

from vmpool.client.errors import NotFound
from vmpool.client.lookup import find
from vmpool.provider.image import catalog_templates, template_record
from vmpool.provider.schema import BOOL, STRING, Attribute, Attributes, Change, State
from vmpool.provider.session import Session


@dataclass(frozen=True, slots=True)
class DataSource:
    """A XenAPI class, and the types of the fields that its data source reports."""

    class_name: str
    fields: dict[str, str]

    @property
    def attributes(self) -> Attributes:
        """The argument `name`, and the results."""
        types = {"id": STRING, **self.fields}
        results = {name: Attribute(each, Change.COMPUTED) for name, each in types.items()}
        return {"name": Attribute(STRING, is_required=True), **results}


DATA_SOURCES: Final = {
    "vmpool_image": DataSource("VM", {}),
    "vmpool_network": DataSource("network", {"bridge": STRING}),
    "vmpool_sr": DataSource("SR", {"type": STRING, "shared": BOOL}),
    "vmpool_host": DataSource("host", {"address": STRING}),
}


def read_data_source(session: Session, source: DataSource, name: str) -> State:
    """Return the attributes of the only object that matches `name`, or raise `NotFound`."""
    if (kind := source.class_name) == "VM":
        record = template_record(session, _find_image(session, name))
    else:
        record = session.call(f"{kind}.get_record", find(session, kind, name))
    return {"name": name, "id": record["uuid"], **{key: record[key] for key in source.fields}}


def _find_image(session: Session, name: str) -> str:
    """Return a template. A catalog name never matches one that a user has named so.

    See docs/design/guests.md#cloud-init-and-images.
    """
    template = catalog_templates(session).get(name)
    if template == "":
        raise NotFound(
            f"the pool has not downloaded {name}: run `vmpool image download {name}`, or use the "
            "resource vmpool_image"
        )
    return template or find(session, "VM", name, {"is_a_template": True, "is_a_snapshot": False})
