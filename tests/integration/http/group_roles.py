"""A pool in which groups of users have roles."""

from pool_master.core.log import subject_events as sev
from pool_master.core.state.subject import SubjectConfig
from shared.xenapi.enums import Role
from shared.xenapi.refs import SubjectRef
from tests.support import facts
from tests.support.spec import Example, given


def a_pool(*groups: str) -> Example:
    def subject(name: str, role: Role, credential: str = "") -> sev.SubjectCreated:
        return sev.SubjectCreated(
            subject=SubjectRef(f"OpaqueRef:{name}"),
            uuid=name,
            roles=(role,),
            config=SubjectConfig(subject_identifier=name),
            credential=credential,
        )

    return given(
        *facts.a_pool(1),
        subject("operations", Role.POOL_OPERATOR),
        subject("local", Role.VM_ADMIN, "hash"),
        *(subject(group, Role.POOL_ADMIN) for group in groups),
    )
