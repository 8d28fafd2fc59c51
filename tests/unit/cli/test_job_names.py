"""A guest's job, under the name that they gave it."""

import random

import pytest

from gridagent.node.users.names import job_of
from gridctl.cli.job_names import full_name
from gridctl.errors import Refused


def test_any_given_name_finds_its_job_unless_another_has_exactly_that() -> None:
    chance = random.Random(1)
    for _ in range(200):
        name = "j" + "".join(chance.choices("ab.-1", k=chance.randrange(64)))
        job = job_of(chance.randrange(1, 1 << 31), name)
        assert full_name(name, {job, "other", "other.uid7"}) == job
        assert full_name(name, {job, name}, yes=True) == name
        assert full_name(f"{name}x", {job}) == f"{name}x"


@pytest.mark.parametrize(("known", "yes"), [(["lm.uid7", "lm.uid8"], False), (["lm.uid7"], True)])
def test_it_never_guesses_between_users_or_for_a_script(known: list[str], yes: bool) -> None:
    with pytest.raises(Refused, match=", ".join(known)):
        full_name("lm", known, yes=yes)
