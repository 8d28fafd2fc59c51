"""The calls by which a script reports or publishes, and what becomes of each while `EFFECT_GUARD` are held.

A rule gets the real function and its arguments. To add a library, give it a row here, and list its module in
`guard.py`. A name that a release lacks is passed over.
"""

from __future__ import annotations

import dis
import functools
import sys
import types
from collections.abc import Callable
from typing import Any

from gridagent.inject.effects import trackers
from gridagent.inject.effects.guard import EFFECT_GUARD
from gridagent.inject.effects.placeholders import NOTHING, drop
from gridagent.inject.effects.tracker_runs import is_script_frame
from gridagent.inject.patching import calling_frame, is_injected
from gridagent.inject.report import say

_S3_WRITES = ("PutObject", "CopyObject", "DeleteObject", "DeleteObjects")
_READING_METHODS = ("GET", "HEAD", "OPTIONS")


def _upload(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Leave the call out, and say so."""
    if not EFFECT_GUARD.held:
        return real(*args, **kwargs)
    _say_left_out(real.__name__)
    if not kwargs.get("run_as_future"):
        return NOTHING
    from concurrent.futures import Future

    done: Future[Any] = Future()
    done.set_result(NOTHING)
    return done


@functools.lru_cache(maxsize=64)
def _say_left_out(what: str) -> None:
    say(f"this process leaves out {what}() until it has the job's state")


def _create(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """The job has created it already, and the script may need the answer."""
    return real(*args, **{**kwargs, "exist_ok": True}) if EFFECT_GUARD.held else real(*args, **kwargs)


def _s3_call(real: Callable[..., Any], client: Any, operation: str, /, *args: Any, **kwargs: Any) -> Any:
    if EFFECT_GUARD.held and operation in _S3_WRITES:
        _say_left_out(operation)
        return {}
    return real(client, operation, *args, **kwargs)


def _message(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Leave out a request that only tells: it is no GET, and the script does not read the answer."""
    if EFFECT_GUARD.is_between_runs and not _only_reads(real, args, kwargs) and _discards_answer(real):
        return _upload(real, *args, **kwargs)
    return real(*args, **kwargs)


def _only_reads(real: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    if real.__name__ == "urlopen":
        request = args[0] if args else kwargs.get("url")
        data = args[1] if args[1:] else kwargs.get("data")
        return data is None and getattr(request, "get_method", lambda: "GET")() in _READING_METHODS
    return str(args[1] if args[1:] else kwargs.get("method")).upper() in _READING_METHODS


def _discards_answer(real: Callable[..., Any]) -> bool:
    client = real.__module__.partition(".")[0]
    frame = calling_frame(lambda module: is_injected(module) or module.partition(".")[0] == client)
    if not is_script_frame(frame):
        return False
    following = next(one for one in dis.get_instructions(frame.f_code) if one.offset > frame.f_lasti)
    return following.opname == "POP_TOP" or following.argval in ("raise_for_status", "close")


def _mail(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return _upload(real, *args, **kwargs) if EFFECT_GUARD.is_between_runs else real(*args, **kwargs)


def _summary_writers() -> dict[str, Callable[..., Any]]:
    return {
        "SummaryWriter.__init__": trackers.open_summary_writer,
        "SummaryWriter.close": trackers.close,
        "FileWriter.__init__": trackers.open_file_writer,
        "FileWriter.add_event": drop,
        "FileWriter.close": trackers.close,
    }


def _all(owner: str, names: str, rule: Callable[..., Any]) -> dict[str, Callable[..., Any]]:
    return {f"{owner}.{name}": rule for name in names.split()}


#: module -> the path of a function in it -> its rule
RULES: dict[str, dict[str, Callable[..., Any]]] = {
    "wandb": {
        "init": trackers.open_wandb,
        "sdk.wandb_run.Run._finish": trackers.close,
        **_all("sdk.wandb_run.Run", "log alert", drop),
        **_all("sdk.wandb_run.Run", "log_artifact log_model link_artifact link_model", _upload),
        "Artifact.save": _upload,
    },
    "mlflow.tracking.client": {
        "MlflowClient.create_run": trackers.open_mlflow,
        "MlflowClient.set_terminated": trackers.close_mlflow,
        **_all("MlflowClient", "log_param log_batch", trackers.log_to_mlflow),
        **_all("MlflowClient", "log_metric log_inputs log_outputs set_tag delete_tag update_run", drop),
        **_all("MlflowClient", "log_text log_dict log_figure log_image log_table log_stream", drop),
        **_all("MlflowClient", "log_artifact log_artifacts log_model_artifact log_model_artifacts", _upload),
        **_all("MlflowClient", "create_model_version set_registered_model_alias", _upload),
        **_all("MlflowClient", "set_model_version_tag transition_model_version_stage", _upload),
    },
    "mlflow.models.model": {"Model.log": _upload},
    "mlflow.tracking._model_registry.fluent": {"_register_model": _upload},
    "torch.utils.tensorboard.writer": _summary_writers(),
    "tensorboardX.writer": _summary_writers(),
    "huggingface_hub.hf_api": {
        "HfApi.create_repo": _create,
        **_all("HfApi", "create_commit preupload_lfs_files upload_file upload_folder", _upload),
        **_all("HfApi", "upload_large_folder delete_file delete_files delete_folder delete_repo", _upload),
        **_all("HfApi", "create_branch delete_branch create_tag delete_tag super_squash_history", _upload),
        **_all("HfApi", "create_pull_request merge_pull_request move_repo", _upload),
        **_all("HfApi", "batch_bucket_files copy_files", _upload),
    },
    "huggingface_hub._commit_scheduler": {"CommitScheduler.push_to_hub": drop},
    "boto3.s3.transfer": {"S3Transfer.upload_file": _upload},
    "boto3.s3.inject": {"upload_fileobj": _upload},
    "botocore.client": {"BaseClient._make_api_call": _s3_call},
    "google.cloud.storage.blob": _all("Blob", "upload_from_file upload_from_filename", _upload),
    "azure.storage.blob": {"BlobClient.upload_blob": _upload},
    "requests.sessions": {"Session.request": _message},
    "httpx": {"Client.request": _message},
    "urllib.request": {"urlopen": _message},
    "smtplib": {"SMTP.sendmail": _mail},
}


def patch(name: str, module: types.ModuleType) -> None:
    """Give the functions of a module their rules."""
    for path, rule in RULES[name].items():
        *owners, attribute = path.split(".")
        owner: Any = module
        for part in owners:
            owner = getattr(owner, part, None)
        found = vars(owner).get(attribute) if owner is not None else None
        if isinstance(found, classmethod):
            setattr(owner, attribute, classmethod(_ruled(found.__func__, rule)))
        elif callable(found):
            setattr(owner, attribute, ruled := _ruled(found, rule))
            _follow_aliases(module, attribute, found, ruled)


def _ruled(real: Callable[..., Any], rule: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(real)
    def ruled(*args: Any, **kwargs: Any) -> Any:
        return rule(real, *args, **kwargs)

    return ruled


def _follow_aliases(module: types.ModuleType, name: str, real: object, ruled: Callable[..., Any]) -> None:
    """Replace the function where it has been imported, or bound as in `upload_file = api.upload_file`."""
    homes = (module.__name__, getattr(real, "__module__", ""), module.__name__.partition(".")[0], "__main__")
    for home in filter(None, map(sys.modules.get, homes)):
        alias = vars(home).get(name)
        if alias is real:
            setattr(home, name, ruled)
        elif isinstance(alias, types.MethodType) and alias.__func__ is real:
            setattr(home, name, types.MethodType(ruled, alias.__self__))
