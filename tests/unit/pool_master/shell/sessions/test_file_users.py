"""A user of the password file gets no second password in the pool, which would not replace it."""

from shared.xenapi.enums import Role
from shared.xenapi.refs import role_ref
from tests.support.logins import LoginPool
from tests.unit.pool_master.shell.sessions.subjects import subject

PASSWORD = "a long and unusual phrase 71"


async def test_no_pool_user_gets_the_name_or_a_password_of_root():
    await (pool := LoginPool(old := subject("root"))).start_leader()
    created = ("subject.create_user", pool.root, "root", PASSWORD, role_ref(Role.POOL_ADMIN))
    assert "password file" in await pool.refusal(*created)
    assert "password file" in await pool.refusal(
        "subject.set_password", pool.root, old.subject, PASSWORD
    )
