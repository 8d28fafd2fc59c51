"""Generate JSON about Slurm's nodes."""

from hypothesis import strategies as st

COUNT = "gres/gpu count reported lower than configured ({seen} < {want})"
KEYS = st.sampled_from(
    "t d node event by reason state state_flags nodes name gres_used gres bulk sig action".split()
)
WORDS = st.sampled_from(
    ["drain", "resume", "job_failed", "nhc_ok", "IDLE+DRAIN", "n[1-9]", COUNT, "a : reboot issued"]
)
JSON = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=6), WORDS),
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(KEYS, inner, max_size=5)),
    max_leaves=10,
)
