"""The pages of the documentation, and their blocks of code."""

import re
from pathlib import Path

from docs import measured

ROOT = Path(__file__).parents[2]


PAGES = [str(page.relative_to(ROOT)) for page in measured.PAGES]


LINKED = [
    *PAGES,
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "examples/README.md",
    *(str(file.relative_to(ROOT)) for file in ROOT.glob("benchmarks/**/*.md")),
]
"""Pages whose links are checked."""


FENCE = re.compile(r"^(?P<fence>`{3,})(?P<info>[^\n`]*)\n(?P<body>.*?)^(?P=fence)\s*$", re.MULTILINE | re.DOTALL)


def python_blocks(page: str) -> list[str]:
    """Return the code of a page's Python blocks."""
    blocks = FENCE.finditer((ROOT / page).read_text(encoding="utf-8"))
    return [block["body"] for block in blocks if block["info"].startswith("python")]
