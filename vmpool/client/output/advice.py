"""Explains a XenAPI error in one line, with the texts of shared/xenapi/advice.py."""

import re
from typing import Final

from shared.xenapi.advice import ADVICE, ErrorParameter, template_for
from shared.xenapi.totp import (
    LoginRefusal,
    decode_login_refusal,
)
from shared.xenapi.vm_keys import STAGING_BLOCK
from shared.xenapi.wording import readable, readable_parameters
from vmpool.client.errors import ApiError
from vmpool.client.output.pci import describe_obstacle

# The power state to which each method leads.
AIMS: Final = {
    **dict.fromkeys(("start", "start_on", "unpause", "resume", "resume_on"), "running"),
    **dict.fromkeys(("shutdown", "clean_shutdown", "hard_shutdown"), "halted"),
    "pause": "paused",
    "suspend": "suspended",
}
# The advice after VM_BAD_POWER_STATE if the user wants the VM to run, by its power state.
RUNNING_ADVICE: Final = {
    "halted": " Start it with `vmpool vm start {1:word}`.",
    "paused": " Continue it with `vmpool vm unpause {1:word}`.",
    "suspended": " Continue it with `vmpool vm resume {1:word}`.",
}
# The advice after VM_BAD_POWER_STATE if the VM must be halted, by its power state.
HALTING_ADVICE: Final = {
    "running": " Shut it down with `vmpool vm stop {1:word}`.",
    "suspended": " Resume it and shut it down, or discard its memory with `vmpool vm poweroff {1:word}`.",
}

# VALUE_NOT_SUPPORTED for a key of a backup schedule.
UNKNOWN_SETTING_ADVICE: Final = (
    "the leader does not know the schedule setting {2}. If it runs an older version of vmpool, "
    "finish the update of the pool."
)

SEVERAL_ADDRESSES_ADVICE: Final = (
    "the leader accepts only one static address, because it runs an older version of vmpool. Finish "
    "the update of the pool, and then repeat the command."
)

# SR_BACKEND_FAILURE with the status DISK_LOCKED.
DISK_LOCKED_ADVICE: Final = (
    "a disk is locked by another process ({2}). After a host failure, an NFS server retains that "
    "host's locks for about 90 s, so try again after that. Otherwise, stop the process that has "
    "the disk open."
)


def _old_leader_template(refusal: ApiError) -> str | None:
    """Return the template for a call that only an older leader refuses in this way, or None."""
    match refusal.description:
        case ["MESSAGE_PARAMETER_COUNT_MISMATCH", _, expected, received] if (
            expected.isdecimal() and received.isdecimal() and int(received) > int(expected)
        ):
            return ADVICE["MESSAGE_METHOD_UNKNOWN"].replace("{1}", "this form of {1}")
        case [_, _, _, "unknown schedule setting"]:
            return UNKNOWN_SETTING_ADVICE
        # Version 0.3.0 quotes the whole list, and later ones only the invalid address.
        case ["INVALID_VALUE", "cloud_init.address", why] if re.match(r"'[^' ]+ [^']+' \(", why):
            return SEVERAL_ADDRESSES_ADVICE
        case _:
            return None


def _power_state_template(method: str, expected: str, actual: str) -> str:
    """Return the template for VM_BAD_POWER_STATE, with advice that leads to the method's aim."""
    template, aim = ADVICE["VM_BAD_POWER_STATE"], AIMS.get(method.removeprefix("VM."))
    if aim == actual:
        return "{1} is already {3}, so nothing was done."
    if aim == "running":
        return template + RUNNING_ADVICE.get(actual, "")
    return template + (HALTING_ADVICE.get(actual, "") if "halted" in expected else "")


def explain(refusal: ApiError) -> str:
    """Return one line with a XenAPI error's code, its explanation and advice.

    References are replaced by the names that `add_names` has stored in the error.
    """
    words = [ErrorParameter(word or "empty") for word in readable_parameters(refusal.description)]
    template = _old_leader_template(refusal) or template_for(refusal.description)
    if words[:2] == ["SR_BACKEND_FAILURE", "DISK_LOCKED"]:
        template = DISK_LOCKED_ADVICE
    elif refusal.code.startswith("SR_BACKEND_FAILURE_"):
        words[3:] = [ErrorParameter(text) for text in refusal.description[3:]]
    elif refusal.code == "VM_BAD_POWER_STATE" and len(words) == 4:
        template = _power_state_template(refusal.method, words[2], words[3])
    elif refusal.code == "OPERATION_BLOCKED" and words[-1].startswith(STAGING_BLOCK):
        template = ADVICE[refusal.code].partition(" To allow a deletion")[0]
    elif refusal.code == "PCI_DEVICE_UNAVAILABLE" and len(words) == 4:
        words[2] = ErrorParameter(describe_obstacle(*refusal.description[2:]))
    login = decode_login_refusal(refusal.description[1:])
    if refusal.code == "SESSION_AUTHENTICATION_FAILED" and login is not None:
        template = "{1} cannot log in: {2}."  # The advice about the password does not apply.
    if login is LoginRefusal.ENROLMENT_REQUIRED:
        template = "{2}."
    if template is not None:
        try:
            return _one_line(refusal, template.format(*_with_names(refusal, words)))
        except IndexError:
            pass
    parameters = " ".join(words[1:])
    return _one_line(
        refusal,
        f"refused by the pool{f' ({parameters})' if parameters else ''}; see `vmpool audit` for "
        "the preceding events.",
    )


def _with_names(refusal: ApiError, words: list[ErrorParameter]) -> list[ErrorParameter]:
    """Replace the parameters that are references. A template may quote their names for a shell."""
    return [ErrorParameter(refusal.names.get(word, word)) for word in words]


def _one_line(refusal: ApiError, text: str) -> str:
    """Return the finished message. The text of a VBD_ error says the same as its code."""
    prefix = "" if refusal.code.startswith("VBD_") else f"{refusal.code}: "
    text = readable(text, refusal.names.get, names=refusal.names.values())
    return " ".join(filter(None, map(str.strip, f"{prefix}{text}".splitlines())))
