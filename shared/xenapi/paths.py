"""Which handler an HTTP request is for, by XenServer's rule."""

from typing import Final

UPDATES_PATH: Final = "/rrd_updates"
HOST_PATH: Final = "/host_rrd"
VM_PATH: Final = "/vm_rrd"
AUDIT_LOG_PATH: Final = "/audit_log"
HOST_LOGS_PATH: Final = "/host_logs_download"
SYSTEM_STATUS_PATH: Final = "/system-status"
# What clients ask at each host's own address, and machines have answered by the leader: not all clients follow redirections.
ASKED_AT_HOSTS: Final = (UPDATES_PATH, HOST_PATH, VM_PATH, SYSTEM_STATUS_PATH)


def handler_path(path: str) -> str:
    """Return the path up to the next slash: /export/ and /export/x are /export, but /export_metadata is not."""
    return "/" + path.removeprefix("/").partition("/")[0]


# vmpool's own requests, which the command line makes as well.
AUTHORITY_PATH: Final = "/authority"
FILE_PATH: Final = "/import_file"
CLOUD_INIT_PATH: Final = "/import_cloud_init"
UPDATE_PATH: Final = "/update"
BACKUP_FILES_PATH: Final = "/backup_files"
