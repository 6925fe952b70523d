"""Rejects trivially weak passwords: common ones, the user's name, repeats and sequences.

zxcvbn estimates how many guesses a password takes. The threshold is low on purpose, so that a
passphrase of two or three ordinary words passes. Only new passwords are checked, never logins.
"""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from pool_master.shell.sessions.credentials import PASSWORD_CHARACTERS_MAX, PASSWORD_CHARACTERS_MIN
from shared.xenapi.errors import InvalidValue

ADVICE: Final = "Use several unrelated words, or a password from a password manager"
# zxcvbn's score 2 begins at a million guesses.
SCORE_MIN: Final = 2
# zxcvbn needs 5 seconds for 72 crafted characters, and its cost grows faster than the length.
ANALYSED_CHARACTERS_MAX: Final = 32
PRODUCT_WORDS: Final = ("vmpool", "xenserver", "xenapi", "xen")
# zxcvbn tries every combination of symbols that can stand for the same letter. Replacing the rare
# ones reduces the worst case from 736 combinations to 46.
_RARE_SYMBOLS: Final = str.maketrans("{[<|", "(((!")
_MECHANICAL_PATTERNS: Final = ("repeat", "sequence", "spatial")
_REPEATED: Final = re.compile(r"(.+?)\1+", re.DOTALL)
# One thread, because zxcvbn keeps the user's name in a global variable. It is not the default
# executor, so that a queue of checks does not delay logins.
_EXECUTOR: Final = ThreadPoolExecutor(1, thread_name_prefix="password-strength")


async def validate_new_password(password: str, user: str) -> None:
    """Check a new password in a thread.

    Raises:
        InvalidValue: the password is too short, too long or trivially weak.
    """
    loop = asyncio.get_running_loop()
    if weakness := await loop.run_in_executor(_EXECUTOR, password_weakness, password, user):
        raise InvalidValue("password", f"{weakness}. {ADVICE}")


def password_weakness(password: str, user: str) -> str:
    """Return why a password is unacceptable, to follow "the password is"; "" if it is acceptable."""
    if len(password) < PASSWORD_CHARACTERS_MIN:
        return f"shorter than {PASSWORD_CHARACTERS_MIN} characters"
    if len(password) > PASSWORD_CHARACTERS_MAX:
        return f"longer than {PASSWORD_CHARACTERS_MAX} characters"
    from zxcvbn import zxcvbn  # noqa: PLC0415 - its dictionaries take 15 MB

    known = [user, *re.split(r"\W+", user), *PRODUCT_WORDS]
    password = password.translate(_RARE_SYMBOLS)
    if len(separators := set(password[1::2])) == 1 and separators <= set(" _.,-"):
        password = password[::2]  # as in "p a s s w o r d"
    repeated = _REPEATED.fullmatch(password)
    estimate = zxcvbn((repeated[1] if repeated else password)[:ANALYSED_CHARACTERS_MAX], known)
    if estimate["score"] < SCORE_MIN:
        return "a common password, a name or a simple pattern, which is easy to guess"
    # zxcvbn overrates separators, as in "1 2 3 4 5" or "password password".
    joined = re.sub(r"[\s_.,-]", "", password)[:ANALYSED_CHARACTERS_MAX]
    if joined and joined != password[:ANALYSED_CHARACTERS_MAX]:
        estimate = zxcvbn(joined, known)
        is_word_list = any(
            part["pattern"] not in _MECHANICAL_PATTERNS for part in estimate["sequence"]
        )
        if estimate["score"] < SCORE_MIN and (joined.isdecimal() or not is_word_list):
            return "a repetition or a sequence, which is easy to guess"
    return ""
