"""How much of the agent one guest may use. Pure: the caller passes the time."""

CONNECTIONS_MAX = 128
#: Of all guests together, so that descriptors remain for the controller and for other agents.
ALL_CONNECTIONS_MAX = 2048
REQUESTS_MAX = 256
FRAME_BYTES_MAX = 2 << 20
#: Of one message, and so of the time that an agent was away. Older steps are dropped.
STEPS_MAX = 2000
#: A guest gets this share of the agent's time, and may be ahead of it by `BURST_S`.
SHARE, BURST_S = 0.25, 4.0
#: What data costs besides the time to handle it: the spool and the controller must take it too.
BYTE_S = 1e-6


class Allowance:
    """One user's use of the agent."""

    def __init__(self) -> None:
        self.connections = 0
        self.requests = 0  #: not answered yet
        self._paid_at_s = float("-inf")

    def answered(self) -> None:
        self.requests -= 1

    def spend(self, cost_s: float, now_s: float) -> None:
        self._paid_at_s = max(self._paid_at_s, now_s) + cost_s / SHARE

    def wait_s(self, now_s: float) -> float:
        """Return how long the user must wait to be served again."""
        return max(0.0, self._paid_at_s - now_s - BURST_S / SHARE)
