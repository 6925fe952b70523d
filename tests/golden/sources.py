"""Finds and imports the product's modules, so that the golden tests need no list of them."""

import ast
import tomllib
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Final

ROOT: Final = Path(__file__).parents[2]
# Modules of the optional dependencies, which may be missing.
OPTIONAL: Final = (
    "grpc",
    "libvirt",
    "libvirtaio",
    "libvirt_qemu",
    "rattler",
    "rfc3161_client",
    "tf",
)


@cache
def product_sources() -> dict[str, str]:
    """Return the source code of each module in the wheel, by module name."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    packages = project["tool"]["setuptools"]["packages"]["find"]["include"]
    return {
        ".".join(path.relative_to(ROOT).with_suffix("").parts): path.read_text(encoding="utf-8")
        for package in packages
        for path in sorted((ROOT / package.rstrip(".*")).rglob("*.py"))
        if path.name != "__init__.py"
    }


@cache
def product_modules() -> dict[str, ModuleType]:
    """Import all product modules whose dependencies are installed, and return them by name."""
    modules = {}
    for name in product_sources():
        try:
            modules[name] = import_module(name)
        except ModuleNotFoundError as error:
            if error.name not in OPTIONAL:
                raise
    return modules


def product_subclasses[T](base: type[T]) -> list[type[T]]:
    """Return the direct and indirect subclasses of `base` that the product defines."""
    product_modules()
    found = list(base.__subclasses__())
    for kind in found:
        found += kind.__subclasses__()
    return [kind for kind in dict.fromkeys(found) if _is_declared(kind)]


def _is_declared(kind: type) -> bool:
    """Return whether a product module declares the class, as opposed to generating it at run time."""
    found: object = product_modules().get(kind.__module__)
    for name in kind.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is kind


def calls_of(*functions: str) -> Iterator[tuple[ModuleType, ast.Call]]:
    """Yield each call of a function or method with one of these names, and the calling module."""
    for name, module in product_modules().items():
        source = product_sources()[name]
        if any(f"{function}(" in source for function in functions):
            for function, call in _calls_in(name):
                if function in functions:
                    yield module, call


@cache
def _calls_in(module: str) -> list[tuple[str, ast.Call]]:
    return [
        (getattr(node.func, "attr", "") or getattr(node.func, "id", ""), node)
        for node in ast.walk(ast.parse(product_sources()[module]))
        if isinstance(node, ast.Call)
    ]


def resolve(module: ModuleType, node: ast.AST) -> object:
    """Return the value of a global name or dotted name in `module`; None for other expressions."""
    if isinstance(node, ast.Attribute):
        return getattr(resolve(module, node.value), node.attr, None)
    return vars(module).get(node.id) if isinstance(node, ast.Name) else None
