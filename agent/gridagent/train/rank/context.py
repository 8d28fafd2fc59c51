"""The one `Context` of a training process. Only entry points may read it: pyproject.toml lists them."""

from gridagent.train.rank.process import Context

CONTEXT = Context()
