"""Marks that are computed still show a write, and cost the same at any depth."""

import random

import pytest

from gridagent.train.step.write_marks import WriteMarks


class Model:
    def __init__(self, tensors: int) -> None:
        self.versions = [0] * tensors
        self.marks_read = 0
        self.marks = WriteMarks(self.read)

    def read(self) -> list[int]:
        self.marks_read += len(self.versions)
        return list(self.versions)

    def train(self, steps: int, *, may_compute: bool = True, updates: bool = True) -> None:
        for _ in range(steps):
            if updates:
                self.versions = [version + index % 3 for index, version in enumerate(self.versions)]
            self.marks.step_ended(may_compute=may_compute)
            self.marks.step_begun(may_compute=may_compute)


@pytest.mark.parametrize("seed", range(20))
def test_only_a_write_outside_the_update_is_reported(seed) -> None:
    chance = random.Random(seed)
    model = Model(chance.randrange(1, 1000))
    for _ in range(4):
        model.train(chance.randrange(1, 60), may_compute=chance.random() < 0.8)
        assert not model.marks.changed_since_begin()
        assert not model.marks.changed_since_end()
    model.versions[chance.randrange(len(model.versions))] += 1
    assert model.marks.changed_since_begin()
    assert model.marks.changed_since_end()


def test_a_skipped_update_is_doubted_only_until_the_next_read() -> None:
    model = Model(640)
    model.train(100)
    model.train(1, updates=False)
    model.train(11)
    for _ in range(50):
        model.train(1)
        assert not model.marks.changed_since_begin()


@pytest.mark.parametrize("tensors", [400, 4000])
def test_the_marks_read_in_a_step_do_not_grow_with_the_model(tensors) -> None:
    model = Model(tensors)
    model.train(200)
    model.marks_read = 0
    model.train(630)
    assert model.marks_read / 630 <= 130
