"""Read nodes, pods and events from `kubectl get -o json` and `-o yaml`."""

import re
from collections.abc import Iterator

from gridctl.diagnose.input.json_docs import documents, value_at
from gridctl.diagnose.input.text import contains_any, sought, understood
from gridctl.diagnose.kubernetes.objects import Cluster, Node, Symptom
from gridctl.model.health.diagnosis import InputText

_WORDS = sought("apiVersion")
_YAML = re.compile(r"^apiVersion: ", re.MULTILINE)
#: kubectl prints no anchors, and with them a small document can stand for a huge one.
_ANCHOR = re.compile(r"[\s\[{,:]&[\w-]")
#: PyYAML reads about 200 kB a second.
_YAML_CHARS_MAX = 1 << 20


def read_documents(cluster: Cluster, input_text: InputText) -> bool:
    """Add the objects of an input to `cluster`; return whether it had any."""
    if not contains_any(input_text, *_WORDS):
        return False
    known = unknown = 0
    for document in (*documents(input_text), *_yaml(input_text)):
        listed = _text(document, "kind").removesuffix("List")  # the API's own lists omit their items' kind
        for item in _list(document, "items") or [document]:
            reader = _READERS.get(_text(item, "kind") or listed)
            if reader is not None:
                reader(cluster, item)
            known, unknown = known + (reader is not None), unknown + (reader is None)
    if known and not unknown:
        understood(input_text)
    return known > 0


def _yaml(input_text: InputText) -> Iterator[object]:
    text = input_text.head(_YAML_CHARS_MAX + 1)
    if len(text) <= _YAML_CHARS_MAX and (begin := _YAML.search(text, 0, 4096)) and not _ANCHOR.search(text):
        import yaml  # 15 ms

        try:
            yield from yaml.load_all(text[begin.start() :], yaml.BaseLoader)  # all values stay strings
        except (yaml.YAMLError, RecursionError):
            return


def _text(value: object, *path: str) -> str:
    found = value_at(value, *path)
    return str(found) if isinstance(found, str | int) else ""


def _list(value: object, *path: str) -> list[object]:
    found = value_at(value, *path)
    return found if isinstance(found, list) else []


def _texts(value: object, *path: str) -> dict[str, str]:
    found = value_at(value, *path)
    return {str(key): _text(found, key) for key in found} if isinstance(found, dict) else {}


def _node(cluster: Cluster, item: object) -> None:
    node = Node(
        _text(item, "metadata", "name"),
        _texts(item, "status", "capacity"),
        _texts(item, "status", "allocatable"),
        _texts(item, "metadata", "labels"),
        cordoned=_text(item, "spec", "unschedulable").lower() == "true",
    )
    cluster.nodes.append(node)
    cluster.add_taints(node, " ".join(_text(taint, "key") for taint in _list(item, "spec", "taints")))
    for condition in _list(item, "status", "conditions"):
        detail = f"{_text(condition, 'reason')} {_text(condition, 'message')}"
        cluster.add_condition(node, _text(condition, "type"), _text(condition, "status"), detail)


def _pod(cluster: Cluster, item: object) -> None:
    cluster.pods += 1
    pod, node = _text(item, "metadata", "name"), _text(item, "spec", "nodeName")
    containers = _list(item, "status", "initContainerStatuses") + _list(item, "status", "containerStatuses")
    states = [value_at(item, "status")]
    states += [value_at(one, *at) for one in containers for at in _STATES]
    states += [one for one in _list(item, "status", "conditions") if _text(one, "reason") == "Unschedulable"]
    for state in states:
        cluster.add_state(
            Symptom(reason=_text(state, "reason"), message=_text(state, "message"), node=node, pod=pod)
        )
    if _text(item, "status", "phase") in ("Failed", "Unknown", "Pending") and not any(
        _text(one, "reason") for one in states
    ):
        cluster.add_state(Symptom(reason=_text(item, "status", "phase"), node=node, pod=pod))


def _event(cluster: Cluster, item: object) -> None:
    about = value_at(item, "involvedObject") or value_at(item, "regarding")
    name, is_node = _text(about, "name"), _text(about, "kind") == "Node"
    symptom = Symptom(
        reason=_text(item, "reason"),
        message=_text(item, "message") or _text(item, "note"),
        node=name if is_node else _text(item, "source", "host") or _text(item, "deprecatedSource", "host"),
        pod="" if is_node else name,
    )
    cluster.add_event(_text(item, "type"), symptom)


_STATES = (("state", "terminated"), ("state", "waiting"), ("lastState", "terminated"))
_READERS = {"Node": _node, "Pod": _pod, "Event": _event}
