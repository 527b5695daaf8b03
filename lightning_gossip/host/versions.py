"""Checks of the installed versions of libraries, from their metadata and without importing them.

Two releases of Lightning steal credentials when they are imported; with them, the import of this package fails. Other
untested versions, also newer ones, only cause a warning.
"""

import warnings
from importlib.metadata import PackageNotFoundError, version

from packaging.version import Version

_LIGHTNING = ("lightning", "pytorch-lightning")
TESTED = {"torch": "2.16", "transformers": "5.27"} | dict.fromkeys(_LIGHTNING, "2.6")
"""The minor version of each package with which the tests pass."""

COMPROMISED = ("2.6.2", "2.6.3")
"""Releases of ``lightning`` and ``pytorch-lightning`` that attackers published with malicious code."""

_EXCLUDED = ",".join(f"!={release}" for release in COMPROMISED)
_ADVISORY = "https://github.com/Lightning-AI/pytorch-lightning/security/advisories/GHSA-w37p-236h-pfx3"


def refuse_compromised_lightning() -> None:
    """Raise ``RuntimeError`` if a release of Lightning that steals credentials is installed.

    It is not an ``ImportError``, because scripts with an optional import of this package would catch it and then
    import Lightning.
    """
    for package in _LIGHTNING:
        if (installed := installed_version(package)) in COMPROMISED:
            raise RuntimeError(
                f"{package} {installed} is installed, a malicious release that steals credentials when it is imported"
                f" ({_ADVISORY}). Replace it: pip install '{package}{_EXCLUDED}'. If a script has imported it, replace"
                " all credentials that this node holds."
            )


def warn_of_untested(package: str) -> None:
    """Warn once if the installed version of a package is not tested.

    Args:
        package: name of the installed package, a key of :data:`TESTED`.
    """
    if (installed := installed_version(package)) is None:
        return
    tested = TESTED[package]
    if minor_version(installed) != minor_version(tested):
        excluded = f",{_EXCLUDED}" if package in _LIGHTNING else ""
        warnings.warn(
            f"lightning-gossip is tested with {package} {tested}, but {package} {installed} is installed. If training"
            f" fails, install a tested version: pip install '{package}=={tested}.*{excluded}'",
            stacklevel=2,
        )


def installed_version(package: str) -> str | None:
    """Return the version in a package's metadata; None without metadata, as after an unusual installation."""
    try:
        return version(package)
    except PackageNotFoundError:
        return None


def minor_version(text: str) -> tuple[int, ...]:
    """Return the first two numbers of a version, such as ``(2, 16)`` for ``"2.16.1+cpu"``."""
    return Version(text).release[:2]
