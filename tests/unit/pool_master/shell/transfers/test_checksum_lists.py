"""A checksum list gives the same checksums in each tool's format, and no line is skipped."""

import pytest

from pool_master.shell.transfers.checksum_lists import Checksum, Manifest

SUM = "ab" * 32
SIGNED = f"""-----BEGIN PGP SIGNED MESSAGE-----
Hash: SHA256

# a b.img: 512 bytes
SHA256 (a b.img) = {SUM}
-----BEGIN PGP SIGNATURE-----
Version: GnuPG v2

iQIzBAEBCAAdFiEE+/=
-----END PGP SIGNATURE-----
"""


@pytest.mark.parametrize(
    "text",
    [
        f"SHA256(a b.img)= {SUM}",
        f"\ufeffSHA256(a b.img)= {SUM}\r\n\r\n",
        f"# sums\rSHA256 (./a b.img) = {SUM.upper()}\r",
        f"SHA2-256(a b.img)= {SUM}\n",
        f"SHA-256(a%20b.img)={SUM} \n",
        f"{SUM}  a b.img\n",
        f"{SUM} */build/a b.img\n",
        f"\\{SUM} *C:\\\\out\\\\A B.IMG\n",
        f"{SUM}  a b.img\nSHA1(a b.img)= {SUM[:40]}\n",
        f"{SUM}  a b.img\n{'0' * 64}  old/a b.img\n",
        SIGNED,
    ],
)
def test_each_format_gives_the_checksum(text: str) -> None:
    assert (Manifest(text.encode()).find("a b.img") or Checksum("", "", ""))[1:] == ("sha256", SUM)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (f"{SUM}  a.img".encode("utf-16"), "not UTF-16"),
        (f"{SUM}  a.img\n\nSHA256 b.img {SUM}".encode(), "line 3 "),
        (f"SHA256(a.img)= {SUM[:-2]}".encode(), "line 1 "),
        (f"{SUM[:-2]}  a.img".encode(), "line 1 "),
        (f"-----BEGIN PGP SIGNATURE-----\n{SUM}  a.img\nb c".encode(), "line 3 "),
        (f"{SUM}  a.img\n{'0' * 64}  ./a.img".encode(), "conflicting"),
        (b"SHAKE_128(a.img)= 00", "unsupported checksum algorithm"),
        *((x * (1 << 19) + b"?", "line ") for x in (b"\n", b" ", b"a(", b"a(b)=", b"a(b) = 0x")),
    ],
    ids=lambda value: repr(value[-20:]),
)
def test_what_is_not_understood_is_an_error(content: bytes, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        Manifest(content)
