"""Checkpoints contain payloads and the fingerprints of their layouts, so neither may change."""

import hashlib

import pytest
import torch

from lightning_gossip.compression.sparse_sign import SparseSign
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout

STORED = {
    None: (14046296195706350, 37824, "4a942d1cf4649213", "c65e2ce488243c99"),
    torch.float32: (5372495059911870, 37312, "7eb4e58162e37956", "4c49f8a398448f8b"),
    torch.bfloat16: (3960185599649373, 19072, "2d31965d894b40d2", "e319ff69b2cbcc48"),
    torch.float16: (61514179680797656, 19072, "51bb99b65cb579ad", "d2081924383f4d8e"),
    torch.int8: (71816878753351522, 16896, "c82a4dd5b5605801", "a3af9db53dfd0936"),
    torch.int4: (43281787529321443, 8704, "d90785d1f5ffb3be", "14ec7527c222ba99"),
}
"""Fingerprint, size, and hashes of the payload and of the decoded values."""

STORED_SIGNS = {
    3: (44807337247954017, 4160, "dfbae95f2f09709a", "67fab555e7c69ea4"),
    7: (19688736484312199, 4352, "007fcfe90505329d", "d7a48e13fa6e86f8"),
    15: (21420097655252825, 5376, "47497dd1fcca24ec", "1efe784dcebb15a5"),
    31: (12892766169676558, 6400, "d8b9ae43bc8a9469", "d8a66b7e69d49327"),
}


def model():
    """Return tensors of several dtypes whose sums are exact in any order, and so equal on all processors."""
    values = (torch.arange(9000) ** 2 % 251 - 125) / 64
    return {
        "weight": values.view(90, 100),
        "half": values[:300].bfloat16(),
        "bias": values[5:12],
        "wide": values[:129].double(),
        "count": torch.tensor(7),
        "empty": torch.zeros(0, 3, dtype=torch.float16),
    }


def digest(tensors):
    return hashlib.sha256(b"".join(each.flatten().view(torch.uint8).numpy().tobytes() for each in tensors)).hexdigest()


def written(wire_dtype):
    layout = FlatLayout(model(), wire_dtype)
    buffer = FlatBuffer(layout, torch.zeros(layout.nbytes, dtype=torch.uint8))
    buffer.pack(model())
    decoded = [view for _, view in sorted(buffer.opened().views.items())]
    return layout.fingerprint, layout.nbytes, digest([buffer.storage])[:16], digest(decoded)[:16]


@pytest.mark.parametrize("wire_dtype", STORED, ids=str)
def test_layouts_and_payloads_equal_the_stored_ones(wire_dtype):
    assert written(wire_dtype) == STORED[wire_dtype]


@pytest.mark.parametrize("m", STORED_SIGNS)
def test_sparse_signs_equal_the_stored_ones(m):
    assert written(SparseSign(m)) == STORED_SIGNS[m]
