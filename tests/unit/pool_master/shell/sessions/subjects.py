"""Users, credentials and client addresses for the tests of logins."""

from typing import Any, Final

from pool_master.core.log import subject_events as sev
from pool_master.core.log.events import Event
from pool_master.core.state.subject import SubjectConfig
from pool_master.shell.sessions.credentials import new_token
from shared.xenapi.enums import Role
from shared.xenapi.refs import SubjectRef, derive

HERE, THERE = "192.0.2.7", "198.51.100.9"
# The hash of "correct horse", with obsolete parameters.
OLD_HASH: Final = (
    "$scrypt$ln=4,r=8,p=1$AAECAwQFBgcICQoLDA0ODw==$Q7EcH175P/kcU7JE2HRU+qTRrq/BS6UbCRYPdBaC5y8="
)
UUID: Final = derive("ci", "subject")
TOKEN: Final = new_token(UUID)


def subject(name: str, **more: Any) -> Event:
    named = {"subject": SubjectRef(f"OpaqueRef:{name}"), "uuid": name, "roles": (Role.VM_ADMIN,)}
    config = SubjectConfig(subject_identifier=name)
    return sev.SubjectCreated(**{**named, "config": config, **more})
