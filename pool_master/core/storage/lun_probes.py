"""The results of SR.probe and SR.probe_ext for iSCSI targets and shared LUNs.

A client finds a LUN in steps. Each probe omits the next key of `device_config`, and gets the
possible values. SR.probe returns them as XML in the error that XenServer uses for the missing key.
"""

from collections.abc import Iterable
from typing import Any, Final
from xml.etree.ElementTree import Element, SubElement, tostring

from pool_master.core.rules.storage.luns import sr_on_lun
from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state.pool import Pool
from shared.limits.names import host_and_port
from shared.storage.luns import (
    ALL_TARGETS,
    ERASE,
    LUNS_MAX,
    SCSI_ID,
    TARGET,
    TARGET_IQN,
    TARGETS_MAX,
    Lun,
    LunAddress,
    LunContent,
    LunError,
    LunFault,
    LunsFound,
    check_new_lun,
)
from shared.xenapi.errors import PARAMETER_CHARACTERS_MAX, ReportedError
from shared.xenapi.lun_uses import LunUse

_XML_CHARACTERS_MAX: Final = PARAMETER_CHARACTERS_MAX - 100


def lun_probe_xml(pool: Pool, config: StringMap, address: LunAddress, found: LunsFound) -> str:
    """Return the result of SR.probe, which lists the SR on the LUN that `address` names.

    Raises:
        ReportedError: `address` is incomplete. The last parameter lists the targets or the LUNs.
    """
    if address.portals and not address.targets:
        targets = [(*host_and_port(target.portal), target.iqn) for target in found.targets]
        # Xen Orchestra shows only the rows with the address that the user has typed, which may be a
        # host name or a list. As in XenServer, a row with that address stands for all targets.
        if targets:
            targets.append((config[TARGET], host_and_port(address.portals[0])[1], ALL_TARGETS))
        rows = (
            {"Index": str(index), "IPAddress": host, "Port": port, "TargetIQN": iqn}
            for index, (host, port, iqn) in enumerate(targets)
        )
        reason = "The request is missing or has an incorrect target IQN parameter"
        xml = list_xml("iscsi-target-iqns", "TGT", rows)
        raise ReportedError(LunFault.NO_TARGET_NAME.value, "", reason, xml)
    if not address.scsi_id:
        # The list may be truncated, so it begins with the LUNs that the user can choose.
        luns = sorted(found.luns, key=lambda lun: list(LunUse).index(_use_of(pool, lun)[0]))
        if address.portals:
            xml = list_xml("iscsi-target", "LUN", map(_iscsi_fields, luns))
        else:
            xml = list_xml("Devlist", "BlockDevice", map(_hba_fields, luns))
        reason = "The SCSIid parameter is missing or incorrect"
        raise ReportedError(LunFault.UNKNOWN_LUN.value, "", reason, xml)
    srs = ({"UUID": lun.sr_uuid} for lun in found.luns if lun.content is LunContent.SR)
    return list_xml("SRlist", "SR", srs)


def lun_probe_records(
    pool: Pool, config: StringMap, address: LunAddress, found: LunsFound
) -> list[dict[str, Any]]:
    """Return the result of SR.probe_ext: a `probe_result` record for each target or LUN."""
    if address.portals and not address.targets:
        portals: dict[str, list[str]] = {}
        for target in found.targets[:TARGETS_MAX]:
            portals.setdefault(target.iqn, []).append(target.portal)
        return [
            {
                "configuration": {**config, TARGET_IQN: iqn},
                "complete": False,
                "extra_info": {"portals": ",".join(names)},
            }
            for iqn, names in portals.items()
        ]
    return [_lun_record(pool, config, lun) for lun in found.luns[:LUNS_MAX]]


def _lun_record(pool: Pool, config: StringMap, lun: Lun) -> dict[str, Any]:
    use, content = _use_of(pool, lun)
    extra_info = _iscsi_fields(lun) | {
        "model": lun.model,
        "paths": str(lun.path_count),
        "use": use.value,
        "content": content,
        "persistent_reservations": str(lun.reservation.is_supported).lower(),
        "keys": str(len(lun.reservation.keys)),
    }
    record = {
        "configuration": {**config, SCSI_ID: lun.scsi_id},
        "complete": True,
        "extra_info": extra_info,
    }
    if lun.content is LunContent.SR:
        return record | {"sr": sr_stat(lun.sr_uuid, free_bytes=0, total_bytes=lun.size)}
    return record


def _use_of(pool: Pool, lun: Lun) -> tuple[LunUse, str]:
    """Return the permitted use of a LUN, and a description of its content."""
    if (name := sr_on_lun(pool, lun.scsi_id)) is not None:
        return LunUse.NONE, f"this pool's SR {name}"
    content = lun.description or lun.content.value
    if lun.is_in_use:
        return LunUse.NONE, f"{content} (in use on the host)"
    content += " (reserved by other hosts)" if lun.reservation.keys else ""
    if lun.content is LunContent.SR:
        return LunUse.ATTACH, content
    try:
        check_new_lun(lun, {ERASE: lun.scsi_id})
    except LunError:
        return LunUse.NONE, content
    return LunUse.CREATE if lun.content is LunContent.EMPTY else LunUse.ERASE, content


def _iscsi_fields(lun: Lun) -> StringMap:
    return {
        "vendor": lun.vendor,
        "serial": lun.serial,
        "LUNid": str(lun.number),
        "size": str(lun.size),
        "SCSIid": lun.scsi_id,
    }


def _hba_fields(lun: Lun) -> StringMap:
    """Return a LUN's fields for an HBA. Clients require the adapter's, which no single path has."""
    return {
        "path": f"/dev/disk/by-id/scsi-{lun.scsi_id}",
        "numpaths": str(lun.path_count),
        "SCSIid": lun.scsi_id,
        "vendor": lun.vendor,
        "serial": lun.serial,
        "size": str(lun.size),
        **dict.fromkeys(("adapter", "channel", "id"), "0"),
        "lun": str(lun.number),
        "hba": lun.model,
    }


def list_xml(root_tag: str, tag: str, rows: Iterable[StringMap]) -> str:
    """Return XML with an element `tag` for each of the rows that fit into an error's parameter."""
    root, characters_left = Element(root_tag), _XML_CHARACTERS_MAX
    for row in rows:
        element = Element(tag)
        for name, text in row.items():
            SubElement(element, name).text = "".join(filter(str.isprintable, text))
        characters_left -= len(tostring(element, encoding="unicode"))
        if characters_left < 0:
            break  # A truncated element would make the XML invalid.
        root.append(element)
    return tostring(root, encoding="unicode")


def sr_stat(uuid: str, *, free_bytes: int, total_bytes: int) -> dict[str, Any]:
    """Return the `sr_stat` record of an SR that a probe has found."""
    return {
        "uuid": uuid,
        "name_label": "",
        "name_description": "",
        "free_space": free_bytes,
        "total_space": total_bytes,
        "clustered": False,
        "health": "healthy",
    }
