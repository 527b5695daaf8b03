"""The recipes for schedulers, as far as they can be checked without one."""

import pytest
import yaml
from helpers.doc_pages import ROOT


@pytest.mark.soak
def test_the_manifest_fits_the_schema_of_kubernetes():
    schemas = pytest.importorskip("kubernetes_validate")
    resources = list(yaml.safe_load_all((ROOT / "examples/kubernetes.yaml").read_text()))
    assert [schemas.validate(resource, "1.37", strict=True) for resource in resources] == ["1.37"] * 4
    resources[2]["spec"]["backoffLimitPerRank"] = 3
    with pytest.raises(schemas.ValidationError):
        schemas.validate(resources[2], "1.37", strict=True)
