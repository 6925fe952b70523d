"""Reads PEM files that users supply. It is cheap to import, because every command may need it."""

import errno
from pathlib import Path
from typing import Final

from shared.process.text_files import NOT_UTF_8, read_text_file

CERTIFICATE: Final = "CERTIFICATE"
PRIVATE_KEY: Final = "PRIVATE KEY"
_CONVERSIONS: Final = {
    CERTIFICATE: "DER (.cer) with `openssl x509 -inform der -in FILE`, PKCS #7 (.p7b) with "
    "`openssl pkcs7 -print_certs -in FILE`, and PKCS #12 (.pfx) with "
    "`openssl pkcs12 -nokeys -in FILE`",
    PRIVATE_KEY: "DER with `openssl pkey -inform der -in FILE`, and PKCS #12 (.pfx) with "
    "`openssl pkcs12 -nocerts -nodes -in FILE`",
}


def read_pem_file(path: Path, label: str = CERTIFICATE) -> str:
    """Return the text of a PEM file that has a block with `label`: CERTIFICATE or PRIVATE_KEY.

    Raises:
        OSError: The file cannot be read, or has another format. The error says how to convert it.
    """
    try:
        text = read_text_file(path)
    except OSError as error:
        if error.errno != errno.EILSEQ:
            raise
        problem = f"{NOT_UTF_8}. If it is binary, it is not PEM"
    else:
        if f" {label}-----" in text:
            return text
        problem = f"it has no {label.lower()} in PEM format"
    raise OSError(errno.EINVAL, f"{problem}: convert {_CONVERSIONS[label]}", str(path))
