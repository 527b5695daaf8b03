"""A hypothesis strategy for JSON values, with words that the parameter server knows."""

from hypothesis import strategies as st

WORDS = st.sampled_from(["", "lr", "float32", "mean", "int4", "torch.optim.SGD", "é"])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | WORDS,
    lambda values: st.lists(values, max_size=3) | st.dictionaries(WORDS, values, max_size=3),
    max_leaves=4,
)
