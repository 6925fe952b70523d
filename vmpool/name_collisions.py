"""Detects a foreign package in the place of vmpool's top-level packages `shared` and `deploy`.

Many projects have a package or a module with one of these names. It hides vmpool's if it comes
first on sys.path, and pip silently overwrites the files of one distribution with those of another.
Every import of `vmpool` checks `shared`. `deploy` is checked only by the code that needs it, so
that a script named deploy.py can use vmpool's client.
"""

import os
import sys
from importlib.util import find_spec, module_from_spec, spec_from_file_location

# The start of the __init__.py of both packages.
_MARK = b'"""Part of vmpool'
_PROGRAMS = ("vmpool", "xe")


def assert_own_package(name: str) -> None:
    """Check that the top-level package `name` is vmpool's, without running any foreign code.

    Raises:
        ImportError: Another package or module has this name. vmpool's own programs exit with the
            message instead, which spares the user a traceback.
    """
    own = os.path.join(os.path.dirname(os.path.dirname(__file__)), name, "__init__.py")
    if name in sys.modules:
        found = getattr(sys.modules[name], "__file__", None)
    else:
        found = getattr(find_spec(name), "origin", None)
        if found is None and _is_marked(own) and (spec := spec_from_file_location(name, own)):
            # A directory without __init__.py hides only an editable installation. Do as Python
            # does for any other installation, and prefer the regular package.
            sys.modules[name] = module_from_spec(spec)
            return
    if found and _is_marked(found):
        return
    if _is_marked(own):
        message = (
            f"vmpool needs its own package `{name}` ({os.path.dirname(own)}), but Python finds "
            f"{found or sys.modules[name]} under that name first. Rename that, or take its "
            "directory off the import path (PYTHONPATH, the script's directory, or the working "
            "directory)"
        )
    else:
        message = (
            f"vmpool needs its own package `{name}`, but {own} was overwritten or removed, "
            f"probably by another distribution that also has a package `{name}`. Reinstall vmpool "
            "in a virtual environment without that distribution, for example with `uv tool install`"
        )
    if sys.argv and os.path.basename(sys.argv[0]) in _PROGRAMS:
        raise SystemExit(message)
    raise ImportError(message, name=name)


def _is_marked(path: str) -> bool:
    """Return whether a file is the __init__.py of vmpool's `shared` or `deploy`."""
    try:
        with open(path, "rb") as file:
            return file.read(len(_MARK)) == _MARK
    except OSError:
        return False
