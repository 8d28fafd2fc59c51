"""Test the receivers. It is hosted because only the controller's host has their secrets."""

import asyncio
import time

from gridctl.control.hosted.calls import hosted
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.notify.config import Receiver, load
from gridctl.notify.messages import render
from gridctl.notify.schedule import Notice, Subject
from gridctl.notify.send import DeliveryError, send


@hosted
def send_test(home: Home, receiver: str) -> list[dict[str, str]]:
    """Open and close a test incident at one receiver, or at all for ""; return each one's answer."""
    config = load(home.notify_file)
    chosen = [entry for entry in config.receiver if receiver in ("", entry.name)]
    if not chosen:
        named = ", ".join(entry.name for entry in config.receiver) or "none"
        raise Refused("unknown-receiver", f"no such receiver in {home.notify_file}; defined: {named}")
    return [{"receiver": entry.name, "kind": entry.kind, "answer": _answer(entry)} for entry in chosen]


def _answer(receiver: Receiver) -> str:

    now_unix_s = time.time()
    labels = {
        "incident": f"i-test-{now_unix_s:.0f}",
        "kind": "test",
        "severity": "info",
        "node": "",
        "rack": "",
    }
    labels |= {"job": "", "owner": ""}
    for event in ("opened", "closed"):
        subject = Subject(
            labels=labels,
            title="test message from `gridctl notify test`: not a real incident",
            opened_unix_s=now_unix_s,
            closed=event == "closed",
        )
        notice = Notice(
            thread=subject.id, route="test", receiver=receiver.name, event=event, incidents=[subject.id]
        )
        try:
            asyncio.run(send(receiver, render(notice, [subject])))
        except DeliveryError as error:
            return str(error)
    return "ok"
