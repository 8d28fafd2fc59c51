"""job.start: hold the questions of processes with `--auto-resume` until a controller has answered them."""

import re
import time
from dataclasses import dataclass
from typing import Any

from gridagent.common.local.framing import WireError
from gridagent.common.local.names import job_name_error
from gridagent.node.ops import arguments
from gridagent.node.users.names import job_of
from gridagent.wire import OpRequest, plain
from gridagent.wire.preemption import StartAnswer

#: A process asks several times a second.
_GONE_S = 15.0
_QUESTIONS_MAX = 128  #: of one user


@dataclass
class _Question:
    job: str
    guest: int | None
    asked_s: float
    answer: StartAnswer | None = None


class StartQuestions:
    """An answer names its tokens, so none is ever given to a later start of the job."""

    def __init__(self) -> None:
        self._by_token: dict[str, _Question] = {}

    def ask(self, args: dict[str, Any], guest: int | None) -> Any:
        """Note a process's question, and return the answer or None. Raises `WireError`."""
        job, token = str(args.get("job")), str(args.get("token"))
        if job_name_error(job) or job_of(guest, job) != job or not re.fullmatch("[0-9a-f]{16}", token):
            raise WireError("invalid job name or token")
        self._forget_gone()
        if token not in self._by_token:
            if sum(other.guest == guest for other in self._by_token.values()) >= _QUESTIONS_MAX:
                raise WireError(f"this user has {_QUESTIONS_MAX} processes that wait to start")
            self._by_token[token] = _Question(job, guest, 0.0)
        question = self._by_token[token]
        if (question.job, question.guest) != (job, guest):
            raise WireError("that token is in use")
        question.asked_s = time.monotonic()
        return question.answer and plain(question.answer)

    def waiting(self) -> dict[str, str]:
        """Return `NodeStatus.starting`."""
        self._forget_gone()
        open_ones = ((t, q) for t, q in self._by_token.items() if q.answer is None or q.answer.how == "wait")
        return {token: question.job for token, question in open_ones}

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args."""
        arguments(request, StartAnswer)

    async def run(self, request: OpRequest) -> Any:
        """Keep the answer for those that still wait."""
        answer, waiting = arguments(request, StartAnswer), self.waiting()
        for token in answer.tokens:
            if waiting.get(token) == request.job:
                self._by_token[token].answer = StartAnswer([token], answer.how, answer.why)
        return {}

    def _forget_gone(self) -> None:
        since_s = time.monotonic() - _GONE_S
        self._by_token = {token: q for token, q in self._by_token.items() if q.asked_s > since_s}
