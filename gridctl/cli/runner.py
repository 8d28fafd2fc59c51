"""The one way in which a command changes something.

The order is: read-only check, preview or dry run, confirmation, second person, call, follow, output.
"""

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import typer

from gridctl.actions.runs import APPLY
from gridctl.actions.verb import BLAST, FLEET, READ_ONLY, Answers, Param, Verb
from gridctl.cli import job_names
from gridctl.cli.confirm import check_can_confirm, consent, prompt_line, who
from gridctl.cli.context import Console, Reason, Yes, to_gate
from gridctl.cli.follow import calls_page, follow, plan_page
from gridctl.cli.output import Format, emit, escape, print_notice
from gridctl.cli.page import Output, Page, present, print_preview
from gridctl.errors import Refused
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.runbooks import traits_of
from gridctl.model.runs import Run
from gridctl.model.security.team import ApprovalRequest

if TYPE_CHECKING:
    from gridctl.client.api import Client

T = TypeVar("T")
Command = Callable[..., None]
#: Returns why a plan must not be applied unless a person has read it, or "".
Objection = Callable[[Plan], str]

PlanOnly = Annotated[bool, typer.Option("--dry-run", help="Show the plan and its cost; change nothing.")]
Detach = Annotated[bool, typer.Option(help="Return without waiting for completion.")]


@dataclass
class Change:
    """One invocation of a command that changes something, with the flags that such commands share.

    Its methods raise `Refused` in read-only mode and if the change is not confirmed.
    """

    console: Console
    what: str  #: completes "cannot ..." in read-only mode; `{}` is the subject's name
    confirmed: bool = True  #: False: the command asks nothing, and has no --yes
    yes: bool = False
    reason: str = ""
    dry_run: bool = False
    detach: bool = False
    output: Format = Format.table
    _writable: bool = False  # asked once, because a large fleet.toml is slow to parse

    @property
    def client(self) -> "Client":
        """The home's controller."""
        return self.console.controller

    def client_for(self, verb: Verb[Any]) -> "Client":
        """Return the client that an action gets. One that needs no controller starts none."""
        from gridctl.client.api import Client

        return self.client if verb.needs_controller else Client(self.console.home)

    def show(self, page: Page) -> None:
        """Print a result in the format of --output."""
        present(page, self.output)

    def check_writable(self, name: str = "") -> None:
        """Refuse all but a dry run in read-only mode."""
        if not (self.dry_run or self._writable):
            self.console.require_writable(self.what.format(name))
            self._writable = True

    def begin(self, name: str = "") -> None:
        """Refuse now what `confirm` would refuse without a prompt. Call it before a lengthy preparation."""
        self.check_writable(name)
        if self.confirmed and not self.dry_run:
            check_can_confirm(yes=self.yes, reason=self.reason)

    def confirm(self, name: str | None, preview: Page | None = None, digest: str = "") -> Gate:
        """Show a person the preview, and have them type `name` and a reason; for None, only a reason."""
        assert not self.dry_run, "a dry run must end before the confirmation"
        self.begin(name or "")
        if not self.confirmed:
            return Gate(who=who(), reason=self.reason)
        if preview and not self.yes:
            print_preview(preview)
        if name is None:
            return Gate(who=who(), reason=self.reason.strip() or prompt_line("reason: "))
        return to_gate(consent(name, yes=self.yes, reason=self.reason), digest)

    def run(self, verb: Verb[T], name: str, gate: Gate | None = None, /, **values: Any) -> T:
        """Carry out an action and return its result. Without a gate from `confirm`, `name` is confirmed."""
        gate = gate or self.confirm(name)
        call = functools.partial(verb.call, self.client_for(verb), name, gate, **values)
        try:
            return call()
        except Refused as refused:
            if (verb.level, refused.code) != (BLAST, "needs-approval"):
                raise
            why = refused.text
        request = ApprovalRequest(action=verb.name, subjects=[name], reason=gate.reason)
        return self._when_approved(request, why, call)

    def report(self, verb: Verb[Any], name: str, gate: Gate | None = None, /, **values: Any) -> None:
        """Carry out an action, and print its result in words."""
        print_notice(verb.result(name, self.run(verb, name, gate, **values)))

    def _when_approved(self, request: ApprovalRequest, why: str, call: Callable[[], T]) -> T:
        """Ask for a second person. A person waits for them; a script (--yes) is refused."""
        from gridctl.client import approvals

        approval = approvals.ask(self.client, request)
        if approval.state == "pending":
            text = f"{why}: ask another operator to run `gridctl approve {approval.id}`"
            if self.yes:
                raise Refused("needs-approval", f"{text}, then repeat this command")
            print_notice(f"{text}. Waiting; Ctrl-C gives up.")
        with approvals.approved(self.client, approval):
            return call()

    # Actions that begin with a plan

    def request(self, verb: Verb[Request], name: str, /, **values: Any) -> Request:
        """Return an action's request for a plan, with the job's full name."""
        unread = self.yes and not self.dry_run
        if verb.on == "job":
            name = job_names.resolve(self.console, name, yes=unread)
        elif "job" in values:
            values["job"] = job_names.resolve(self.console, values["job"], yes=unread)
        return verb.call(self.client, name, Gate(who=who()), **values)

    def propose(self, verb: Verb[Request], name: str, /, **values: Any) -> None:
        """Make a plan and print it; only a preview in a dry run or in read-only mode."""
        why_not = "this was a dry run" if self.dry_run else self.console.read_only_reason()
        request = self.request(verb, name, **values)
        if why_not:
            self.show(plan_page(self.client.preview(request), why_not))
            print_notice(f"Nothing has been done, and this plan cannot be applied: {why_not}.")
            return
        plan = self.client.plan(request)
        self.show(plan_page(plan))
        print_notice(f"Nothing has been done yet. To do it: {plan.apply_command}")

    def plan_and_apply(
        self, verb: Verb[Request], name: str, objection: Objection | None = None, /, **values: Any
    ) -> None:
        """Plan, confirm and follow in one command."""
        if self.dry_run:
            self.propose(verb, name, **values)
            return
        self.begin()
        plan = self.client.plan(self.request(verb, name, **values))
        self.follow(self.apply(plan, plan_page(plan), objection))

    def apply_stored(self, plan_id: str, *, resets: bool) -> None:
        """Apply and follow an earlier plan. A command applies either only resets, or none."""
        self.check_writable()
        plan = self.client.get("plan", plan_id, Plan)
        if traits_of(plan.runbook).resets != resets:
            text = f"wrong command for plan {plan.id} ({plan.purpose}); use `{plan.apply_command}`"
            raise Refused("bad-request", text)
        if self.dry_run:
            self.show(calls_page(self.client.dry_run(plan.id)))
        else:
            self.follow(self.apply(plan, plan_page(plan)))

    def apply(self, plan: Plan, page: Page, objection: Objection | None = None) -> Run:
        """Confirm a plan and start its run. With --yes nobody reads it, so an objection refuses it."""
        if self.yes and objection:
            print_preview(page)
            if why := objection(plan):
                raise Refused("not-confirmed", f"{why}; to accept that: {plan.apply_command}")
        return self.run(APPLY, plan.id, self.confirm(plan.name, page, plan.digest))

    def follow(self, run: Run, *, brief: bool = False) -> Run:
        """Follow a run to its end, unless --detach is given. Raises `typer.Exit` if it does not complete."""
        return follow(self.console, run, self.output, detach=self.detach, brief=brief)


def _parameter(name: str, kind: Any, default: Any = inspect.Parameter.empty) -> inspect.Parameter:
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=kind)


def _with_signature(function: Any, *parameters: inspect.Parameter) -> Command:
    """Make typer see these parameters; it reads both the signature and the annotations."""
    function.__signature__ = inspect.Signature([one.replace(kind=one.KEYWORD_ONLY) for one in parameters])
    function.__annotations__ = {one.name: one.annotation for one in parameters}
    command: Command = function
    return command


def changes(
    what: str, *, confirmed: bool = True, dry_run: Any = None, detach: bool = False, output: bool = True
) -> Callable[[Command], Command]:
    """Give a command the shared flags, and pass them to its first parameter as a `Change`.

    The flags follow the command's own. One that must be listed earlier is declared by the command too.

    Args:
        what: completes "cannot ..." in read-only mode.
        confirmed: add --yes and --reason.
        dry_run: the annotation of --dry-run, if the command has one.
        detach: add --detach.
        output: add --output.
    """
    offered = (
        (confirmed, "yes", Yes, False),
        (confirmed, "reason", Reason, ""),
        (dry_run, "dry_run", dry_run, False),
        (detach, "detach", Detach, False),
        (output, "output", Output, Format.table),
    )
    flags = {name: _parameter(name, kind, default) for wanted, name, kind, default in offered if wanted}

    def decorate(command: Command) -> Command:
        _, *own = inspect.signature(command).parameters.values()
        names = [parameter.name for parameter in own]

        @functools.wraps(command)
        def run(context: typer.Context, **given: Any) -> None:
            change = Change(Console.of(context), what, confirmed, **{name: given[name] for name in flags})
            command(change, **{name: given[name] for name in names})

        shared = [flag for name, flag in flags.items() if name not in names]
        return _with_signature(run, _parameter("context", typer.Context), *own, *shared)

    return decorate


#: For a command that only calls `Change.propose`, which read-only mode does not refuse.
proposes = changes("make a plan", confirmed=False)
applies = changes("apply a plan", dry_run=PlanOnly)


def command_for(verb: Verb[Any], text: str = "", what: str = "", **subject: Any) -> Command:
    """Return the command of an action that needs no output of its own.

    Args:
        verb: the action; its params become arguments and options.
        text: the help; by default the action's text.
        what: see `changes`; by default the action's name.
        subject: the first argument's name and annotation, if not the default ones.
    """
    if verb.on != FLEET and not subject:
        subject = {"subject": Annotated[str, typer.Argument(metavar="NAME", help=f"Specify the {verb.on}.")]}

    def command(change: Change, **given: Any) -> None:
        name = next((given.pop(key) for key in subject), FLEET)
        values = verb.read(Answers(who(), values=_texts(given)))
        if verb.plans:
            change.plan_and_apply(verb, name, **values)
        elif verb.level == READ_ONLY:
            result = verb.result(name, verb.call(change.client, name, Gate(who=who()), **values))
            emit("".join(f"{escape(line)}\n" for line in result.split("\n")))
        else:
            change.report(verb, name, **values)

    command.__doc__ = text or f"{verb.text[0].upper()}{verb.text[1:].removesuffix('; plan only')}."
    arguments = [_parameter(name, kind) for name, kind in subject.items()]
    _with_signature(command, _parameter("change", Change), *arguments, *map(_from_param, verb.params))
    asks = verb.level != READ_ONLY and bool(verb.reason_label)
    return (applies if verb.plans else changes(what or verb.name, confirmed=asks, output=False))(command)


def add_missing_commands(app: typer.Typer, group: str, verbs: Iterable[Verb[Any]]) -> None:
    """Give each action whose command is `GROUP WORD` that command, unless the group has it already."""
    known = {command.name or getattr(command.callback, "__name__", "") for command in app.registered_commands}
    for verb in verbs:
        first, word, *_ = *verb.command.split(), ""
        if first == group and word not in known:
            app.command(word)(command_for(verb))


def _from_param(param: Param) -> inspect.Parameter:
    if param.is_flag:
        return _parameter(param.name, Annotated[bool, typer.Option(param.option, help=param.label)], False)
    kind = typer.Option(param.option, help=param.label) if param.option else typer.Argument(help=param.label)
    is_needed = param.required and not param.default
    return _parameter(
        param.name, Annotated[str, kind], inspect.Parameter.empty if is_needed else param.default
    )


def _texts(given: Mapping[str, str | bool]) -> dict[str, str]:
    """Return the values of a command line as they would be entered in the console."""
    return {name: text if isinstance(text, str) else ("no", "yes")[text] for name, text in given.items()}
