"""A master ignores a comment in its password file, and names the line in an alert."""

from pathlib import Path
from typing import Any

import pytest

from shared.alerts import catalog
from tests.support.pool import running_pool, until
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import open_client
from vmpool.client.settings import GlobalOptions, resolve_target

pytestmark = pytest.mark.nats


def test_a_comment_is_no_password_and_raises_an_alert(tmp_path: Path) -> None:
    with running_pool(tmp_path, hosts=1) as pool:
        (pool.data / "password").write_text(f"{pool.password}\n# auditors\n")
        pool.restart()
        comment = resolve_target(GlobalOptions(data=str(pool.data), password="# auditors"))
        with pytest.raises(ApiError, match="AUTHENTICATION"), open_client(comment) as client:
            client.call("pool.get_all")
        with open_client(resolve_target(GlobalOptions(data=str(pool.data)))) as client:

            def alerts() -> list[Any]:
                found = client.call("message.get_all_records").values()
                return [x for x in found if x["name"] == catalog.PASSWORD_FILE_LINE_IGNORED.name]

            (alert,) = until(alerts, what="the line is reported")
    assert "line 2 is ignored" in alert["body"]
    assert "auditors" not in alert["body"]
