"""SR.probe and SR.probe_ext, with which clients inspect a location before adding an SR.

SR.probe returns XML that lists the existing SR, so that the user can choose to reuse it. For an NFS
server without a path, it lists the server's shares in an error, as XenServer does. SR.probe_ext
returns the same information as records.
"""

from dataclasses import dataclass, field
from typing import Any, Final
from xml.etree.ElementTree import Element, SubElement, tostring

from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import host_of
from pool_master.core.rules.storage.luns import lun_access_error, same_initiators, sr_on_lun
from pool_master.core.schema.datamodel import STRING, StringMap, record_of, set_of, shell_call
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.storage.lun_probes import list_xml, lun_probe_records, lun_probe_xml, sr_stat
from shared.protocol.requests.probes import ProbeStorage, StorageProbeResult
from shared.storage.drivers.directory import SERVER, SERVER_PATH
from shared.storage.drivers.lvm import LunConfig
from shared.storage.luns import ERASE, LUN_ERRORS, LunAddress, LunsFound, lun_address
from shared.storage.sr_types import type_named, type_or_default
from shared.xenapi.enums import Role
from shared.xenapi.errors import (
    ReportedError,
    SrBackendFailure,
    SrOperationNotSupported,
)
from shared.xenapi.refs import HostRef

# The error in which XenServer lists the shares of an NFS server.
_NO_PATH: Final = "SR_BACKEND_FAILURE_101"
# The key with which XCP-ng Center also requests the supported NFS versions.
_PROBE_VERSION_KEY: Final = "probeversion"
_PROBE_ERRORS: Final = (
    *("CANNOT_CONTACT_HOST", "HANDLE_INVALID", "INVALID_VALUE", "SR_BACKEND_FAILURE"),
    *("SR_OPERATION_NOT_SUPPORTED", "SR_UNKNOWN_DRIVER", *LUN_ERRORS),
)


@call(
    shell_call,
    name="probe",
    returns=STRING,
    role=Role.POOL_OPERATOR,
    errors=(*_PROBE_ERRORS, _NO_PATH),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class SrProbe:
    """Return XML that describes the SR at a location, if any, for use with SR.introduce.

    The types nfs, file, lvmoiscsi and lvmohba are supported. If a key is missing, the call fails
    with an error whose last parameter lists the possible values: SR_BACKEND_FAILURE_101 for
    serverpath, SR_BACKEND_FAILURE_96 for targetIQN, and SR_BACKEND_FAILURE_107 for SCSIid.
    """

    host: HostRef
    device_config: StringMap
    type: str
    sm_config: StringMap = field(default_factory=dict)


@call(
    shell_call,
    name="probe_ext",
    returns=set_of(record_of("probe_result")),
    role=Role.POOL_OPERATOR,
    errors=_PROBE_ERRORS,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class SrProbeExt(SrProbe):
    """Probe a location like SR.probe, and return the results as records.

    Each record has a device_config for SR.create, and the existing SR at that location, if any.
    For a LUN, extra_info has its vendor, model, serial, size, paths and content. Its key use is
    create, attach, erase or none.
    """


def plan_probe(pool: Pool, request: SrProbe) -> tuple[Host, ProbeStorage | LunAddress]:
    """Validate a probe request, and return the host and the location that it must probe.

    Raises:
        XenApiError: the host or SR type is unknown or unsupported, or `device_config` is invalid.
    """
    host, kind = host_of(pool, request.host), type_named(request.type)
    config, parsed = request.device_config, kind.parse(request.device_config)
    if isinstance(parsed, LunConfig):
        address = parsed.probe_address()
        if error := lun_access_error(pool, host, kind):
            raise error
        return host, address
    if not kind.has_files:
        raise SrOperationNotSupported(kind.name)
    if SERVER in kind.device_config and config.get(SERVER) and not config.get(SERVER_PATH):
        kind.parse({SERVER: config[SERVER], SERVER_PATH: "/"}).validate()
        return host, ProbeStorage(server=config[SERVER])
    parsed.validate()
    return host, ProbeStorage(location=parsed.share or parsed.location)


def plan_erase_probes(
    pool: Pool, sr_type: object, device_config: StringMap
) -> list[tuple[Host, LunAddress]]:
    """Return the hosts that must not be using the LUN that SR.create is asked to erase.

    The result is empty if no LUN is erased, or if the LUN already belongs to an SR of this pool.
    Hosts that share an initiator name are left out, because their logins would end other sessions.

    Raises:
        XenApiError: `device_config` is invalid.
    """
    kind = type_or_default(str(sr_type))
    if kind.transport is None or not device_config.get(ERASE):
        return []
    kind.parse(device_config).validate()
    address = lun_address(device_config)
    if sr_on_lun(pool, address.scsi_id) is not None:
        return []
    return [
        (host, address)
        for host in pool.hosts.values()
        if pool.is_reachable(host.ref) and lun_access_error(pool, host, kind) is None
        if not (address.portals and same_initiators(pool, host))
    ]


def format_lun_result(pool: Pool, request: SrProbe, address: LunAddress, found: LunsFound) -> Any:
    """Return the targets or LUNs that a host has found, as the request's method defines it.

    Raises:
        ReportedError: the probe has failed, or SR.probe lists the values for a missing key.
    """
    if found.error:
        raise ReportedError(*found.error)
    if isinstance(request, SrProbeExt):
        return lun_probe_records(pool, request.device_config, address, found)
    return lun_probe_xml(pool, request.device_config, address, found)


def format_probe_result(request: SrProbe, probe: ProbeStorage, found: StorageProbeResult) -> Any:
    """Return a host's probe result as XML for SR.probe, or as records for SR.probe_ext.

    Raises:
        SrBackendFailure: the host could not inspect the location.
        ReportedError: SR_BACKEND_FAILURE_101, with which SR.probe lists a server's shares.
    """
    if found.error:
        raise SrBackendFailure("", "", found.error)
    if isinstance(request, SrProbeExt):
        return _results(request.device_config, probe, found)
    if probe.server:
        reason = "The request is missing the server path parameter"
        raise ReportedError(_NO_PATH, "", reason, _shares_xml(probe.server, found.shares))
    root = Element("SRlist")
    if found.sr_uuid:
        SubElement(SubElement(root, "SR"), "UUID").text = found.sr_uuid
    if _PROBE_VERSION_KEY in request.device_config:
        SubElement(SubElement(root, "SupportedVersions"), "Version").text = "4"
    return tostring(root, encoding="unicode")


def _results(
    config: StringMap, probe: ProbeStorage, found: StorageProbeResult
) -> list[dict[str, Any]]:
    if probe.server:
        return [
            _result({**config, SERVER_PATH: path}, extra_info={"accesslist": clients})
            for path, clients in sorted(found.shares.items())
        ]
    stat = sr_stat(found.sr_uuid, free_bytes=found.free_bytes, total_bytes=found.total_bytes)
    return [_result(config, **({"sr": stat} if found.sr_uuid else {}))]


def _result(config: StringMap, **more: Any) -> dict[str, Any]:
    """Return a `probe_result` record. It has the key `sr` only if `more` provides it."""
    return {"configuration": config, "complete": True, "extra_info": {}, **more}


def _shares_xml(server: str, shares: StringMap) -> str:
    rows = (
        {"Target": server, "Path": path, "Accesslist": clients}
        for path, clients in sorted(shares.items())
    )
    return list_xml("nfs-exports", "Export", rows)
