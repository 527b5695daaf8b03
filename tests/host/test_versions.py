"""Versions other than the tested ones cause a warning; a release of Lightning with malicious code is refused."""

import os
import re
import subprocess
import sys
import tomllib
import warnings
from importlib.metadata import PackageNotFoundError
from itertools import chain
from pathlib import Path

import pytest
from helpers.waiting import LIMIT
from packaging.requirements import Requirement

from lightning_gossip.host import versions

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("installed", ["2.15.1", "2.17.0a0+git", "3.0.1"])
def test_an_untested_version_causes_a_warning(installed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "version", lambda package: installed)
    text = f"is tested with torch 2.16, but torch {installed} is installed"
    with pytest.warns(UserWarning, match=re.escape(text)):
        versions.warn_of_untested("torch")


@pytest.mark.parametrize("installed", ["2.16.0", "2.16.1+cpu", None])
def test_a_tested_or_missing_version_causes_no_warning(installed: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    def version(package: str) -> str:
        if installed is None:
            raise PackageNotFoundError(package)
        return installed

    monkeypatch.setattr(versions, "version", version)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        versions.warn_of_untested("torch")


def install_fake(folder: Path, package: str, version: str) -> None:
    """Write the metadata of an installed package, and a module that reports when it is imported."""
    name = package.replace("-", "_")
    metadata = folder / f"{name}-{version}.dist-info" / "METADATA"
    metadata.parent.mkdir(parents=True)
    metadata.write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: {version}\n")
    (folder / name).mkdir()
    (folder / name / "__init__.py").write_text("print('imported', flush=True)\n")


@pytest.mark.parametrize("package", ["lightning", "pytorch-lightning"])
@pytest.mark.parametrize("release", ["2.6.2", "2.6.3"])
def test_a_release_that_steals_credentials_is_refused(
    package: str, release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_fake(tmp_path, package, release)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(RuntimeError, match=rf"{package} {release} is installed.*'{package}!=2\.6\.2,!=2\.6\.3'"):
        versions.refuse_compromised_lightning()


@pytest.mark.parametrize("release", ["2.6.1", "2.6.4", "2.6.20"])
def test_other_releases_are_accepted(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for package in ("lightning", "pytorch-lightning"):
        install_fake(tmp_path, package, release)
    monkeypatch.syspath_prepend(tmp_path)
    versions.refuse_compromised_lightning()


@pytest.mark.processes
def test_the_package_refuses_before_it_imports_lightning(tmp_path: Path) -> None:
    install_fake(tmp_path, "lightning", "2.6.3")
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    command = [sys.executable, "-c", "import lightning_gossip; lightning_gossip.GossipStrategy()"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=LIMIT, check=False)
    assert done.returncode == 1
    assert "RuntimeError: lightning 2.6.3 is installed, a malicious release" in done.stderr
    assert done.stdout == ""


def test_no_requirement_allows_the_compromised_releases() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    entries = [*project["dependencies"], *chain(*project["optional-dependencies"].values())]
    for package in ("lightning", "pytorch-lightning"):
        named = [entry for entry in map(Requirement, entries) if entry.name == package]
        assert named, package
        assert not any(entry.specifier.contains(release) for entry in named for release in versions.COMPROMISED)


def test_only_lightning_has_an_upper_bound_which_follows_its_tested_version() -> None:
    required = map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    bounds = {entry.name: part.version for entry in required for part in entry.specifier if part.operator == "<"}
    major, minor = versions.minor_version(versions.TESTED["lightning"])
    assert bounds == dict.fromkeys(("lightning", "pytorch-lightning"), f"{major}.{minor + 1}")


def test_the_tested_versions_are_the_lower_bounds() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = map(Requirement, [*project["dependencies"], *project["optional-dependencies"]["huggingface"]])
    bounds = {entry.name: part.version for entry in required for part in entry.specifier if part.operator == ">="}
    for package, tested in versions.TESTED.items():
        assert versions.minor_version(bounds[package]) == versions.minor_version(tested), package
