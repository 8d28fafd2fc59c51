"""A watch misses no change, however the interpreter makes it."""

import random

import pytest

from gridagent.train.variables.container_watch import ContainerWatch


class Layer:
    def __init__(self) -> None:
        self.rate, self.history, self.table = 0.5, [1], {"a": 1}


def assign(layer: Layer) -> None:
    layer.rate += 1


CHANGES = [
    assign,
    lambda layer: vars(layer).update(rate=2),
    lambda layer: object.__setattr__(layer, "added", 1),
    lambda layer: delattr(layer, "rate"),
    lambda layer: layer.history.append(2),
    lambda layer: layer.table.update(a=1.0),
    lambda layer: layer.table.update(b=layer.table.pop("a")),
    lambda layer: layer.table.clear(),
]


def watch_of(layers: list[Layer]) -> ContainerWatch[Layer]:
    return ContainerWatch(
        (layer, view)
        for layer in layers
        for view in (vars(layer).values(), layer.history, layer.table.keys(), layer.table.values())
    )


@pytest.mark.parametrize("seed", range(5))
def test_exactly_the_changed_objects_are_found(seed) -> None:
    chance = random.Random(seed)
    layers = [Layer() for _ in range(200)]
    watch = watch_of(layers)
    chance.shuffle(layers)
    while len(layers) > 3:
        assert watch.take_changed() == []
        layers[0].temporary = 1
        del layers[0].temporary
        changed = [layers.pop() for _ in range(chance.randrange(3))]
        for layer in changed:
            chance.choice(CHANGES)(layer)
        assert set(watch.take_changed()) == set(changed)


def test_an_assignment_is_found_after_the_interpreter_has_specialised_it() -> None:
    layer = Layer()
    for _ in range(3000):
        watch = watch_of([layer])
        assert watch.take_changed() == []
        assign(layer)
        assert watch.take_changed() == [layer]
