"""A deleted row leaves nothing in its database's file, whichever build of SQLite Python has."""

from contextlib import closing
from pathlib import Path

from shared.process.sqlite import connect


def test_a_deleted_row_is_overwritten(tmp_path: Path) -> None:
    with closing(connect(file := tmp_path / "rows.sqlite")) as database:
        database.execute("CREATE TABLE rows (text)")
        database.executemany("INSERT INTO rows VALUES (?)", [("kept",), ("a secret",)])
        database.execute("DELETE FROM rows WHERE text != 'kept'")
    assert b"kept" in file.read_bytes()
    assert b"secret" not in file.read_bytes()
