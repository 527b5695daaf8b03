"""Configuration of Sphinx, which builds the documentation site.

The source folder is the whole repository, so that relative links between Markdown files work both on the site and in
the repository. A broken link fails the build.
"""

import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))

import lightning_gossip  # noqa: E402 - found by the line above

project = "lightning-gossip"
author = "The lightning-gossip developers"
project_copyright = author
version = release = lightning_gossip.__version__

root_doc = "docs/index"
include_patterns = [
    "docs/**.md",
    "benchmarks/**.md",
    "examples/**.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "SECURITY.md",
]
exclude_patterns = [".*", "build", "dist", "logs", "runs", "tests", "lightning_gossip", "*.egg-info"]

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton", "docs.mathml"]
html_math_renderer = "mathml"  # pages load nothing from other sites

myst_enable_extensions = ["dollarmath", "attrs_inline", "colon_fence"]
myst_heading_anchors = 4
myst_links_external_new_tab = False
highlight_language = "none"

autodoc_member_order = "bysource"
autodoc_typehints = "signature"
autodoc_preserve_defaults = True
python_use_unqualified_type_names = True
python_maximum_signature_line_length = 88
napoleon_google_docstring = True
napoleon_numpy_docstring = False
napoleon_use_ivar = True

nitpicky = True
nitpick_ignore_regex = [  # documented by other packages; the build does not look up their names online
    ("py:.*", r"(torch|lightning|pytorch_lightning|lightning_fabric|numpy|np|datetime|collections|types)\..*"),
    ("py:.*", r"(typing|functools|pathlib|os|nn|pl|dist)\..*"),
    ("py:class", r"Accelerator|CheckpointIO|ClusterEnvironment|Precision|Tensor|timedelta"),
    # type aliases, as written in signatures
    ("py:class", r"Evaluate|StartMethod|EpochEnds|NonFinite|Reduction|ReplicaSize|Peers|Period|Choices|Neighbors"),
    # the base of the classes for plain loops, whose methods and options the reference lists under `Gossip`
    ("py:class", r"lightning_gossip\.loops\.replicas\.(Replicas|LoopOptions)"),
    ("py:class", "T"),  # a type parameter
    # short names; the reference has them with their full names
    ("py:exc", r"PartnerLost|NotFinite|RunStopped|DeclaredLost|ShardLost"),
]
suppress_warnings = ["myst.header"]  # tables written by benchmarks begin with a second-level heading

html_theme = "furo"
html_title = "lightning-gossip"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_extra_path = ["root"]  # leads from the root to the first page
html_copy_source = False
html_show_sphinx = False


def nest_pages(app: Any, name: str, source: list[str]) -> None:
    """Put the pages of a folder below its README, which should show no directive in the repository."""
    if name == "benchmarks/README":
        source[0] += "\n```{toctree}\n:hidden:\n:glob:\n\n*/README\nresults/*\n```\n"
    elif name == "examples/README":
        source[0] += "\n```{toctree}\n:hidden:\n\ndata/README\n```\n"


def link_first_page(app: Any, name: str, source: list[str]) -> None:
    """Point links to the README's sections at the first page, which includes the README."""
    if name.startswith("docs/"):
        source[0] = source[0].replace("../README.md#", "../docs/index.md#")


def setup(app: Any) -> None:
    """Register the hooks above."""
    app.connect("source-read", link_first_page)
    app.connect("source-read", nest_pages)
