"""The syntax trees of functions."""

from __future__ import annotations

import ast
import linecache
from collections import defaultdict
from types import FunctionType

Definition = ast.FunctionDef | ast.Lambda


class Sources:
    """Finds definitions, and parses each file or notebook cell once."""

    def __init__(self) -> None:
        self._files: dict[str, dict[tuple[str, int], list[Definition]]] = {}

    def definitions(self, function: FunctionType) -> list[Definition]:
        """Return the definition of a function: none without its source, and several if lambdas share a line."""
        code = function.__code__
        if code.co_filename not in self._files:
            self._files[code.co_filename] = _index("".join(linecache.getlines(code.co_filename, function.__globals__)))
        found = self._files[code.co_filename].get((code.co_name, code.co_firstlineno), [])
        return [node for node in found if positional_names(node) == list(code.co_varnames[: code.co_argcount])]


def positional_names(node: Definition) -> list[str]:
    """Return the names of a function's positional parameters."""
    return [each.arg for each in (*node.args.posonlyargs, *node.args.args)]


def _index(text: str) -> dict[tuple[str, int], list[Definition]]:
    """Return the definitions in a file by their name and first line, as code objects have them."""
    found: dict[tuple[str, int], list[Definition]] = defaultdict(list)
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Lambda):
            found["<lambda>", node.lineno].append(node)
        elif isinstance(node, ast.FunctionDef):
            found[node.name, min([node.lineno, *(each.lineno for each in node.decorator_list)])].append(node)
    return found
