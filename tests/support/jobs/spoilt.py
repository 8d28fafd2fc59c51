"""zoo.py with extra kinds of training for the checkpoint tests."""

import itertools
import json

import record
import torch
import zoo

from gridagent.train import Session


@zoo.kind
def spoilt(how: str) -> zoo.Training:
    """Its state goes bad at the end of each step from the one in FOLDER/spoils on."""
    training = zoo.ddp()
    apply, weight, sessions = training.apply, training.model.module[0].weight, []

    def spoil() -> None:
        apply()
        if sessions[-1].step >= record.number("spoils", 1e9):
            weight.data.fill_({"nan": torch.nan, "collapsed": 1e-42, "unlike": sessions[-1].rank}[how])

    training.apply, training.before_step = spoil, sessions.append
    return training


@zoo.kind
def forgetful() -> zoo.Training:
    """The script reads an iterator whose position no checkpoint holds."""
    training, turns = zoo.ddp(), itertools.cycle([None])
    before_step = training.before_step
    training.before_step = lambda session: next(turns) or before_step(session)
    return training


@zoo.kind
def gathered() -> zoo.Training:
    """FSDP2; before each step it writes down the whole of all parameters and moments."""
    training = zoo.fsdp()

    def before_step(session: Session) -> None:
        if session.is_owner and session.step % 10 == 0:
            moments = [
                its[key] for its in training.optimizer.state.values() for key in ("exp_avg", "exp_avg_sq")
            ]
            whole = [its.full_tensor().tolist() for its in (*training.model.parameters(), *moments)]
            (record.FOLDER / f"whole-{session.step}-{session.rank}").write_text(json.dumps(whole))

    training.before_step = before_step
    return training


if __name__ == "__main__":
    zoo.main()
