"""What a source file imports, read without running it."""

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import TypeGuard

ROOT = Path(__file__).parents[2]
PACKAGE = "lightning_gossip"


def sources() -> dict[str, str]:
    """Return the package's modules by dotted name; a subpackage's own module is its ``__init__``."""
    files = (ROOT / PACKAGE).rglob("*.py")
    return {".".join(file.relative_to(ROOT).with_suffix("").parts): file.read_text() for file in files}


def imports_in(source: str) -> Iterator[str]:
    """Yield the imports of a module, also deferred and type-only ones, and own modules that are named in strings."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:  # a module, or a name in it
                yield f"{node.module}.{alias.name}"
        elif isinstance(node, ast.Constant) and is_module(node.value):
            yield node.value


def is_module(value: object) -> TypeGuard[str]:
    return (
        isinstance(value, str)
        and value.startswith(f"{PACKAGE}.")
        and all(part.isidentifier() for part in value.split("."))
    )
