"""Generate JSON about checkpoints."""

from hypothesis import strategies as st

KEYS = st.sampled_from(
    "rank dp_rank step rng_digest_saved rng_digest_loaded env PYTHONHASHSEED loss before after "
    "param_digest files name "
    "hosts world_size tensors abs_mean nan metadata_step payload_step requested_step checkpoints "
    "size expected_size "
    "first_suspect_step shared_fs phase".split()
)
WORDS = st.sampled_from(["a.pt", ".metadata", "__1_0.distcp", "step_5", "saved", "1e999", "model-1-of-3.bin"])
JSON = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=6), WORDS),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3), st.dictionaries(st.one_of(KEYS, WORDS), inner, max_size=5)
    ),
    max_leaves=12,
)
