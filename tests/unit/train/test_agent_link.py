"""The session's end of the socket to its agent."""

import socket
import threading
from concurrent.futures import Future
from pathlib import Path
from tempfile import TemporaryDirectory

from gridagent import wire
from gridagent.train.agent_link import Link


def test_what_is_said_while_the_first_hello_is_made_follows_it() -> None:
    """Else the agent would keep the older word: that this rank's steps are no attempts, say."""
    said = wire.Hello(role="rank", session="s", pid=1)
    sent: Future[bool] = Future()
    sender = threading.Thread(target=lambda: sent.set_result(link.send(said)))

    def hello() -> wire.Hello:
        if sender.ident is None:
            sender.start()
            sender.join(0.2)  # it ends only if it is turned away
        return said

    with TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as agent:
        agent.bind(path := str(Path(folder) / "agent.sock"))
        agent.listen()
        link = Link(path, hello)
        link.start()
        try:
            assert sent.result(60)
        finally:
            link._closed = True
