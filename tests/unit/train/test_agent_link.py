"""The session's end of the socket to its agent."""

import socket
import threading
from concurrent.futures import Future
from pathlib import Path
from tempfile import TemporaryDirectory

from gridagent import wire
from gridagent.common.local.agent_link import Link


def test_a_message_sent_while_the_first_hello_is_built_follows_it() -> None:
    """Otherwise the agent would keep stale data, such as that the rank's steps do not run as attempts."""
    message = wire.Hello(role="rank", session="s", pid=1)
    sent: Future[bool] = Future()
    sender = threading.Thread(target=lambda: sent.set_result(link.send(message)))

    def hello() -> wire.Hello:
        if sender.ident is None:
            sender.start()
            sender.join(0.2)  # it finishes this early only if the send is rejected
        return message

    with TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as agent:
        agent.bind(path := str(Path(folder) / "agent.sock"))
        agent.listen()
        link = Link(path, hello)
        link.start()
        try:
            assert sent.result(60)
        finally:
            link.is_closed = True
