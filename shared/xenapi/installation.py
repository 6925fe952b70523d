"""The names and limits that `VM.install` and its clients share."""

from typing import Final

# Values of a disk's `source`. The pool creates an UPLOAD disk, and the client fills it with
# PUT /import_raw_vdi. An IMPORT_FILE disk is created by PUT /import_file.
UPLOAD: Final = "upload"
IMPORT_FILE: Final = "import_file"
# The parameter of PUT /import_file that names the installation's task.
INSTALLATION_PARAMETER: Final = "installation"
# The key of the task's other_config in which the pool lists the disks to upload.
UPLOADS_KEY: Final = "uploads"
# The key that the client adds once it has uploaded and verified all disks.
UPLOADS_COMPLETE_KEY: Final = "uploads_complete"
# An installation is abandoned if no upload is running and its task has not changed for this long.
UPLOAD_IDLE_TIMEOUT_S: Final = 60.0
# The prefix of the keys with which a VIF describes a network of another pool or hypervisor.
COUNTERPART_PREFIX: Final = "network:"
# The value of the option TPM with which a pool without support for TPMs omits the device.
IF_SUPPORTED: Final = "if_supported"
