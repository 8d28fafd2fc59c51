"""The views, in the order of their keys; a new one is a class of a file of its own, and a line here."""

from gridctl.tui.views.base import View
from gridctl.tui.views.fleet import FleetView
from gridctl.tui.views.help import HelpView
from gridctl.tui.views.incident import IncidentView
from gridctl.tui.views.job import JobView
from gridctl.tui.views.lists import IncidentsView, JobsView, NodesView, RunsView, SparesView
from gridctl.tui.views.log import LogView
from gridctl.tui.views.node import NodeView
from gridctl.tui.views.policy import PolicyView
from gridctl.tui.views.runbook import RunbookView

#: Opened with 1, 2, 3 and so on, from everywhere.
BY_NUMBER: tuple[type[View], ...] = (
    FleetView,
    NodesView,
    JobsView,
    IncidentsView,
    SparesView,
    RunsView,
    PolicyView,
    LogView,
)
#: Opened about something that has a name, by the command NAME THING.
ABOUT: tuple[type[View], ...] = (NodeView, JobView, IncidentView, RunbookView)
OTHERS: tuple[type[View], ...] = (HelpView,)
