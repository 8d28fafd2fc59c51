"""An action as data: its subject, confirmation level, fields, precondition, call and equivalent command."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from shlex import quote
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from gridctl.errors import UsageError
from gridctl.model.plans import Gate

if TYPE_CHECKING:
    from gridctl.client.api import Client
    from gridctl.model.display.live import FleetPicture

T = TypeVar("T")

#: Another action of the same kind undoes it. Needs a reason.
REVERSIBLE = "reversible"
#: Affects a node or a job. The name must be typed too.
DISRUPTIVE = "disruptive"
#: Affects many subjects at once. Needs a typed phrase with their number, and a second person.
BLAST = "blast"
#: Changes nothing. Needs no confirmation and no arming.
READ_ONLY = "looks"

#: With this many subjects or more, an action that changes anything is `BLAST`.
BLAST_FROM = 6
#: The most subjects that one action takes.
BULK_MAX = 50
FLEET = "fleet"
_NO_YES = ("no", "yes")


@dataclass(frozen=True)
class Param:
    """A value that an action takes: a field in the console, an option or argument on the command line."""

    name: str
    label: str
    option: str = ""  #: "": an argument, after the subject
    default: str = ""
    choices: tuple[str, ...] = ()
    required: bool = True
    parse: Callable[[str], Any] = str  #: raises `ValueError` or `UsageError`
    spell: Callable[[str], str] = quote  #: the text as the command line takes it

    @classmethod
    def flag(cls, name: str, label: str, option: str) -> "Param":
        """Return an option without a value, which the console asks for as no or yes."""
        return cls(name, label, option, "no", _NO_YES, parse="yes".__eq__)

    @property
    def is_flag(self) -> bool:
        """Return whether it is an option without a value."""
        return self.choices == _NO_YES

    def read(self, text: str) -> Any:
        """Return the value of a text; None if an optional one is empty. Raises `UsageError`."""
        if not text:
            if self.required:
                raise UsageError(f"{self.label}: required")
            return None
        if self.choices and text not in self.choices:
            raise UsageError(f"{self.label}: expected {' or '.join(self.choices)}")
        try:
            return self.parse(text)
        except (ValueError, UsageError) as error:
            raise UsageError(f"{self.label}: {error}") from None

    def words(self, text: str) -> list[str]:
        """Return how the command line is given this text."""
        if self.is_flag:
            return [self.option] if text == "yes" else []
        return [*self.option.split(), self.spell(text)] if text else []


@dataclass(frozen=True)
class Answers:
    """What the operator entered in the console's dialog."""

    who: str
    reason: str = ""
    typed: str = ""
    values: Mapping[str, str] = field(default_factory=dict)  #: by the names of the `Param`s
    digest: str = ""

    @property
    def gate(self) -> Gate:
        """Return the confirmation to send. If no name was typed, `yes` is set: a phrase covered them all."""
        yes = not self.typed
        return Gate(who=self.who, reason=self.reason, typed=self.typed, yes=yes, digest=self.digest)


def _no_call(*_: object, **__: object) -> Any:
    return None


@dataclass(frozen=True)
class Verb(Generic[T]):
    """An action. Both front ends run it through `call`; the controller checks everything again."""

    name: str
    key: str  #: its key in the action menu
    on: str  #: the kind of subject: node, job, incident, run, fleet, ...
    text: str
    level: str
    command: str  #: what follows `gridctl`, such as "run abort {name}"
    #: (client, subject's name, gate, **values of `params`). An empty optional value is not passed.
    call: Callable[..., T] = _no_call
    #: (subject's name, result of `call`) -> what to tell the operator. Several lines open a report.
    result: Callable[[str, T], str] = lambda name, _: f"{name}: done"
    unless: "Callable[[FleetPicture, str], str]" = lambda _, __: ""  #: why it is unavailable now, or ""
    params: tuple[Param, ...] = ()
    #: Takes what `call` takes, changes nothing, and returns lines for the confirmation.
    preview: Callable[..., Sequence[str]] | None = None
    reason_label: str = "reason"  #: "": none is asked for
    reason_option: str = "--yes --reason"
    opens: str = ""  #: "VIEW ABOUT" to open afterwards; {name}, {result} and the params are filled in
    together: bool = False  #: acts once on all marked nodes: the name that it gets is a hostlist
    views: tuple[str, ...] = ()  #: if any, only their menus offer it
    needs_controller: bool = True  #: False: `call` and `preview` use only the client's home
    plans: bool = False  #: `call` only returns the `Request` for a plan, which is reviewed and then applied
    #: (subject's name, texts of `params`) -> the name to type as confirmation
    confirms: Callable[[str, Mapping[str, str]], str] = lambda name, _: name
    #: (subject's name, texts of `params`) -> what the dialogs' titles say that it acts on
    about: Callable[[str, Mapping[str, str]], str] = lambda name, _: name

    @property
    def only_opens(self) -> bool:
        """Return whether the view in `opens` does all the work."""
        return self.call is _no_call

    def level_of(self, names: Sequence[str]) -> str:
        """Return the confirmation level for acting on all of these at once."""
        is_of_fleet = (
            self.needs_controller and self.level != READ_ONLY
        )  # one's own files need no second person
        return BLAST if is_of_fleet and len(names) >= BLAST_FROM else self.level

    def given(self, words: Sequence[str]) -> dict[str, str]:
        """Return the texts in `VALUE ... NAME=VALUE ...`. The first param takes all unnamed words."""
        if words and not self.params:
            raise UsageError(f"{self.name} takes no value: {words[0][:40]!a}")
        names, found, unnamed = [param.name for param in self.params], {}, []
        for word in words:
            name, equals, text = word.partition("=")
            if equals and name in names:
                found[name] = text
            elif word.startswith("--"):
                raise UsageError(f"{self.name}: write values as {' '.join(f'{n}=...' for n in names)}")
            else:
                unnamed.append(word)
        return ({names[0]: " ".join(unnamed)} if unnamed else {}) | found

    def texts(self, entered: Answers) -> dict[str, str]:
        """Return each param's text, or its default."""
        return {param.name: entered.values.get(param.name, param.default) for param in self.params}

    def read(self, entered: Answers) -> dict[str, Any]:
        """Return the keyword arguments of `call`. Raises `UsageError`."""
        texts = self.texts(entered)
        return {p.name: value for p in self.params if (value := p.read(texts[p.name])) is not None}

    def run(self, client: "Client", name: str, entered: Answers) -> T:
        """Make the call with what was entered in a dialog."""
        return self.call(client, name, entered.gate, **self.read(entered))

    def do(self, client: "Client", name: str, entered: Answers) -> str:
        """Run the action and return its result in words."""
        return self.result(name, self.run(client, name, entered))

    def cli_command(self, name: str, entered: Answers) -> str:
        """Return the command that has the same effect."""
        texts = self.texts(entered)
        words = ["gridctl", self.command.format(name=quote(name))]
        words += [word for param in self.params for word in param.words(texts[param.name])]
        if self.level != READ_ONLY and self.reason_label:
            words += [*self.reason_option.split(), quote(entered.reason or "...")]
        return " ".join(words)


def whole(low: int = 0, high: int = 10**9) -> Callable[[str], int]:
    """Return a parser of whole numbers in a range."""

    def parse(text: str) -> int:
        if not (re.fullmatch("[0-9]{1,12}", text) and low <= int(text) <= high):
            raise ValueError(f"expected a whole number from {low} to {high:,}")
        return int(text)

    return parse


def optional(name: str, label: str, parse: Callable[[str], object] = str) -> Param:
    """Return a value that may be left empty, whose option is `--name`."""
    return Param(name, label, f"--{name.replace('_', '-')}", required=False, parse=parse)
