"""Generate JSON about fleets."""

from hypothesis import strategies as st

KEYS = st.sampled_from(
    "t ts host node error xid rack nvl_domain job step loss power_w util quarantine candidate serial "
    "gpus uuid role line"
    " driver address grad_norm rank status".split()
)
JSON = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=6)),
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(KEYS, inner, max_size=5)),
    max_leaves=12,
)
