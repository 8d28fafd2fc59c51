"""Open and close a run of W&B, MLflow or TensorBoard as the job's: rules for `calls.py`.

While effects are held, the script gets an object that sends nothing, and becomes the real one on release.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import re
import socket
import sys
import time
import weakref
from collections.abc import Callable
from typing import Any

from gridagent.inject.effects.guard import EFFECT_GUARD
from gridagent.inject.effects.placeholders import NOTHING, drop
from gridagent.inject.effects.tracker_runs import TrackedRun, is_script_frame, open_run
from gridagent.inject.patching import calling_frame, is_injected
from gridagent.inject.report import one_line, say

#: By this tag a later process finds the job's run in MLflow, whose server chooses the ids.
MLFLOW_TAG = "gridctl.run"
_MONTHS = "Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec"
#: What differs between the folders that two starts of a script choose: the time, or a count of versions.
_PER_START = re.compile(rf"(?:{_MONTHS})?(?:[0-9][-_:.T /]?){{5,}}[0-9]|(?<=version_)[0-9]+")
#: These change what a run does later, so they are repeated on the real one.
_WANDB_SETTINGS = ("define_metric", "watch", "unwatch", "save")
#: The open runs, by the `id` of the library's object or by MLflow's own id.
_RUNS: dict[object, TrackedRun] = {}
#: The parameters that MLflow's continued runs have.
_PARAMETERS: dict[str, set[str]] = {}


def close(real: Callable[..., Any], run: Any, /, *args: Any, **kwargs: Any) -> Any:
    """End a run or a writer."""
    _forget(id(run))
    return real(run, *args, **kwargs)


def _forget(key: object) -> None:
    EFFECT_GUARD.on_release.pop(key, None)
    EFFECT_GUARD.on_exit.pop(key, None)
    if tracked := _RUNS.pop(key, None):
        tracked.close()


def _named(real: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return all arguments by their names."""
    names = list(inspect.signature(real).parameters)
    return {**{names[at]: value for at, value in enumerate(args)}, **kwargs}


# ------------------------------------------------------------------------------------------------ W&B


def open_wandb(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """`wandb.init`."""
    wandb = sys.modules["wandb"]
    given = _named(real, args, kwargs)
    if _wandb_setting(given, "mode") == "disabled":
        return real(**given)
    reinit = _wandb_setting(given, "reinit")
    if wandb.run is not None and reinit in (True, "finish_previous"):
        wandb.run.finish()
    elif wandb.run is not None and reinit != "create_new":  # W&B returns the open run
        return wandb.run if id(wandb.run) in EFFECT_GUARD.on_release else real(**given)
    has_own_id = (
        _wandb_setting(given, "run_id", "id")
        or _wandb_setting(given, "resume") in (True, "auto", "must")
        or any(_wandb_setting(given, name) for name in ("resume_from", "fork_from", "sweep_id"))
    )
    tracked = open_run("wandb", _wandb_setting(given, "project"))
    if tracked and not has_own_id:
        given["id"] = tracked.id
        given["name"] = tracked.facts.get("name") or given.get("name")
    is_continued = tracked.is_continued if tracked else EFFECT_GUARD.was_held
    is_rewound = _wandb_setting(given, "resume_from") or _wandb_setting(given, "fork_from")
    if is_continued and not is_rewound and _wandb_setting(given, "resume") in (None, False, "never"):
        given["resume"] = "allow"
    start = functools.partial(_start_wandb, real, tracked, may_begin_anew=is_continued and not has_own_id)
    return _HeldWandbRun(real, given, start, tracked).run if EFFECT_GUARD.held else start(given)


def _wandb_setting(given: dict[str, Any], name: str, argument: str = "") -> Any:
    """Return what an argument, the `settings` or a variable says."""
    settings = given.get("settings")
    if not isinstance(settings, dict):  # the object has defaults too
        settings = {one: getattr(settings, one) for one in getattr(settings, "model_fields_set", ())}
    return given.get(argument or name) or settings.get(name) or os.environ.get(f"WANDB_{name.upper()}")


def _start_wandb(
    real: Callable[..., Any], tracked: TrackedRun | None, given: dict[str, Any], *, may_begin_anew: bool
) -> Any:
    try:
        run = real(**given)
    except Exception as error:
        if not may_begin_anew:
            raise
        # Somebody may have deleted the run, and W&B never takes its id again.
        say(f"W&B does not continue the job's run ({one_line(error)}), so a new one begins")
        run = real(**{**given, "id": None, "resume": None})
    if tracked:
        _RUNS[id(run)] = tracked
        tracked.keep(name=run.name or "", dir=run.dir, entity=run.entity or "", project=run.project or "")
    # Any other exit code would call the run failed, although the job goes on.
    EFFECT_GUARD.on_exit[id(run)] = functools.partial(_finish_unnoted, run)
    return run


def _finish_unnoted(run: Any) -> None:
    _RUNS.pop(id(run), None)
    run.finish()


class _HeldWandbRun:
    """Makes `run`, one of W&B's disabled runs, which passes everything on to the real one after release."""

    def __init__(
        self,
        real: Callable[..., Any],
        given: dict[str, Any],
        start: Callable[[dict[str, Any]], Any],
        tracked: TrackedRun | None,
    ) -> None:
        self._given = given
        self._start = start
        self._real: Any = None
        self._settings: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []
        self._wandb = wandb = sys.modules["wandb"]
        before = dict(vars(wandb))
        self.run = run = real(**{**given, "mode": "disabled", "resume": None, "reinit": None})
        self._config = run.config
        facts = {name: value for name, value in (tracked.facts if tracked else {}).items() if value}
        self._owner = {name: facts.get(name) or given.get(name) for name in ("entity", "project")}
        with contextlib.suppress(OSError):  # scripts save there
            os.makedirs(facts.get("dir") or run.dir, exist_ok=True)
        names = (
            "log",
            "finish",
            "_finish",
            "log_artifact",
            "log_model",
            "alert",
            "use_artifact",
            "use_model",
        )
        methods = {name: self._method(name) for name in (*names, *_WANDB_SETTINGS) if hasattr(run, name)}
        is_global = _wandb_setting(given, "reinit") != "create_new"
        for name in {"run", "config", "summary", *methods}.intersection(before) - {"finish"}:
            if not is_global:
                setattr(wandb, name, before[name])
            elif name in methods:
                setattr(wandb, name, methods[name])
        _pass_on(run.config, lambda: None if self._real is None else self._real.config, {})
        _pass_on(run, lambda: self._real, {**facts, **methods})
        EFFECT_GUARD.on_release[id(run)] = self._open

    def _method(self, name: str) -> Callable[..., Any]:
        disabled = getattr(self.run, name)

        def method(*args: Any, **kwargs: Any) -> Any:
            if self._real is not None:
                return getattr(self._real, name)(*args, **kwargs)
            if name in ("use_artifact", "use_model"):
                return self._use(name, *args, **kwargs)
            if name in _WANDB_SETTINGS:
                self._settings.append((name, args, kwargs))
            if name in ("finish", "_finish"):
                EFFECT_GUARD.on_release.pop(id(self.run), None)
                return type(self.run).finish(self.run) if name == "_finish" else disabled(*args, **kwargs)
            return NOTHING if name == "log_artifact" else disabled(*args, **kwargs)

        return method

    def _use(self, method: str, artifact_or_name: Any = None, *_args: Any, **kwargs: Any) -> Any:
        """A disabled run would return nothing, but the script needs its input."""
        wanted = artifact_or_name or kwargs["name"]
        if not isinstance(wanted, str):
            return wanted
        owner = {name: value for name, value in self._owner.items() if value}
        artifact = self._wandb.Api(overrides=owner).artifact(wanted)
        if method == "use_artifact":
            return artifact
        names = os.listdir(folder := artifact.download())
        return os.path.join(folder, names[0]) if len(names) == 1 else folder

    def _open(self) -> None:
        config = dict(self._config.items())
        is_global = self._wandb.run is self.run
        if is_global:
            vars(self._wandb)["run"] = None
        try:
            self._real = self._start({**self._given, "config": config, "allow_val_change": True})
        finally:
            if is_global and self._real is None:
                vars(self._wandb)["run"] = self.run
        for name, args, kwargs in self._settings:
            getattr(self._real, name)(*args, **kwargs)


def _pass_on(held: Any, find_real: Callable[[], Any], meanwhile: dict[str, Any]) -> None:
    """Give an object the attributes of the real one, once there is one. The script keeps its references."""
    kind: Any = type(held)

    def get(self: Any, name: str) -> Any:
        if (real := find_real()) is not None:
            return getattr(real, name)
        return meanwhile[name] if name in meanwhile else kind.__getattribute__(self, name)

    def put(self: Any, name: str, value: Any) -> None:
        real = find_real()
        kind.__setattr__(self, name, value) if real is None else setattr(real, name, value)

    members = {"__getattribute__": get, "__setattr__": put, "__module__": kind.__module__}
    object.__setattr__(held, "__class__", type(kind.__name__, (kind,), members))


# --------------------------------------------------------------------------------------------- MLflow


def open_mlflow(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """`MlflowClient.create_run`, on which `start_run` and all loggers rest."""
    given = _named(real, args, kwargs)
    client = given.pop("self")
    tracked = open_run("mlflow", str(given["experiment_id"]))
    if tracked is None:
        return real(client, **given)
    query = f"tags.`{MLFLOW_TAG}` = '{tracked.id}'"
    found = client.search_runs([given["experiment_id"]], query, max_results=1) if tracked.is_continued else []
    if not found:
        run = real(client, **{**given, "tags": {**(given.get("tags") or {}), MLFLOW_TAG: tracked.id}})
    else:
        run = client.get_run(found[0].info.run_id)
        _PARAMETERS[run.info.run_id] = set(run.data.params)
        _draw_as_for_name(client, given)
        reopen = functools.partial(client.update_run, run.info.run_id, "RUNNING")
        if EFFECT_GUARD.held:
            EFFECT_GUARD.on_release[run.info.run_id] = reopen
        else:
            reopen()
    _RUNS[run.info.run_id] = tracked
    EFFECT_GUARD.on_exit[run.info.run_id] = sys.modules["mlflow"].flush_async_logging
    return run


def _draw_as_for_name(client: Any, given: dict[str, Any]) -> None:
    """Without a server, MLflow has named the run by `random`. The script's next draws must be the same."""
    is_named = given.get("run_name") or "mlflow.runName" in (given.get("tags") or {})
    has_server = str(client.tracking_uri).startswith(("http", "databricks", "azureml", "arn:"))
    names = sys.modules.get("mlflow.utils.name_utils")
    if not (is_named or has_server) and (draw := getattr(names, "_generate_random_name", None)):
        draw()


def log_to_mlflow(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Keep a continued run's parameters. MLflow refuses another value, such as a path with a later time."""
    given = _named(real, args, kwargs)
    known = _PARAMETERS.get(given.get("run_id", ""), ())
    if given.get("key") in known:
        return NOTHING
    if known and given.get("params"):
        given["params"] = [one for one in given["params"] if one.key not in known]
        if not any(given.get(name) for name in ("params", "metrics", "tags")):
            return NOTHING
    return drop(real, given.pop("self"), **given)


def close_mlflow(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """`MlflowClient.set_terminated`."""
    _forget(_named(real, args, kwargs).get("run_id"))
    return drop(real, *args, **kwargs)


# ---------------------------------------------------------------------------------------- TensorBoard


def open_summary_writer(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
    """A folder is a run. Use the job's, if this start has chosen one that differs only by its time."""
    given = _named(real, args, kwargs)
    writer = given.pop("self")
    argument = (
        "logdir" if "logdir" in inspect.signature(real).parameters and not given.get("log_dir") else "log_dir"
    )
    host = socket.gethostname()
    default = os.path.join("runs", f"{time.strftime('%b%d_%H-%M-%S')}_{host}{given.get('comment', '')}")
    folder = str(given.get(argument) or default)
    if tracked := open_run("tensorboard", _PER_START.sub("0", folder.replace(f"_{host}", ""))):
        tracked.keep(folder=folder)
        _RUNS[id(writer)] = tracked
        given[argument] = (
            tracked.facts["folder"] if tracked.facts["folder"] != folder else given.get(argument) or folder
        )
    real(writer, **given)
    caller = calling_frame(is_injected)
    if is_script_frame(caller) and "://" not in folder:  # it may keep other files there
        with contextlib.suppress(OSError):
            os.makedirs(str(given.get(argument) or folder) if folder == default else folder, exist_ok=True)


class _Unopened:
    """In place of an `EventFileWriter`. TensorBoard follows only the newest file, so none is made yet."""

    def __init__(self, folder: str) -> None:
        self.get_logdir = lambda: folder

    def __getattr__(self, _name: str) -> Any:
        return NOTHING


def open_file_writer(real: Callable[..., Any], writer: Any, /, *args: Any, **kwargs: Any) -> None:
    """`FileWriter.__init__`, which creates a file of events."""
    reference = weakref.ref(writer)

    def start() -> None:
        if (alive := reference()) is not None:
            real(alive, *args, **kwargs)
            EFFECT_GUARD.on_exit[id(alive)] = lambda: getattr(reference(), "flush", NOTHING)()

    if not EFFECT_GUARD.held:
        start()
        return
    writer.event_writer = _Unopened(str(args[0] if args else kwargs.get("log_dir") or kwargs.get("logdir")))
    writer._default_metadata = {}  # tensorboardX's
    EFFECT_GUARD.on_release[id(writer)] = start
