"""The paths of the HTTP handlers, and XenServer's rule for matching a request to a handler."""

from typing import Final

UPDATES_PATH: Final = "/rrd_updates"
HOST_PATH: Final = "/host_rrd"
VM_PATH: Final = "/vm_rrd"
AUDIT_LOG_PATH: Final = "/audit_log"
HOST_LOGS_PATH: Final = "/host_logs_download"
SYSTEM_STATUS_PATH: Final = "/system-status"
# Clients request these paths at each host's own address. Machines proxy them to the leader, because
# not all clients follow redirects.
PER_HOST_PATHS: Final = (UPDATES_PATH, HOST_PATH, VM_PATH, SYSTEM_STATUS_PATH)


def handler_path(path: str) -> str:
    """Return the first segment of a path: /export/ and /export/x both give /export."""
    return "/" + path.removeprefix("/").partition("/")[0]


# vmpool's own endpoints, which the CLI also uses.
AUTHORITY_PATH: Final = "/authority"
FILE_PATH: Final = "/import_file"
CLOUD_INIT_PATH: Final = "/import_cloud_init"
UPDATE_PATH: Final = "/update"
BACKUP_FILES_PATH: Final = "/backup_files"
# Followed by the path of a host's transfer URL, for a client that cannot connect to that host.
HOST_TRANSFER_PATH: Final = "/host_transfer"
# A request with this header is forwarded instead of being redirected to another address.
ONE_ADDRESS_HEADER: Final = "vmpool-one-address"
# The OVF properties for PUT /import_file. Proxies log a query, and a value may be a password.
OVF_PROPERTIES_HEADER: Final = "X-OVF-Properties"
