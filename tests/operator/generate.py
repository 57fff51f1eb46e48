"""Turns a seed into a list of steps. Only the model takes part, so a seed means the same for every binary."""

from collections.abc import Collection, Sequence
from random import Random
from typing import TypeVar

from model import predict
from state import State
from steps import (
    APPS,
    BACKUP,
    FEATURES,
    FIRST_SLOW_SEED,
    RELEASE,
    SLOW_VERBS,
    VERBS,
    Step,
)

T = TypeVar("T")
# Most arguments make no sense in a given state, so a verb gets several attempts before another is chosen.
ATTEMPTS = 40


def generate(seed: int, count: int, without: Collection[str] = ()) -> list[Step]:
    """`without` names verbs and features to leave out."""
    random = Random(seed)
    if seed < FIRST_SLOW_SEED:
        without = {*without, *SLOW_VERBS}
    # Leaving out some features and apps brings the others together more often.
    features = [it for it in FEATURES if it == "deploys" or random.random() < 0.6]
    absent = APPS[pick(random, [1, 2, 2]) :]
    verbs = [
        verb
        for feature in features
        for verb, (weight, _) in FEATURES[feature].items()
        for _ in range(weight)
        if verb == "deploy" or (verb not in without and feature not in without)
    ]

    state, steps = State(), list[Step]()
    while len(steps) < count:
        verb = pick(random, verbs)
        for _ in range(ATTEMPTS):
            step = Step(len(steps) + 1, verb, arguments(random, state, verb))
            prediction = predict(state, step)
            if prediction and not starts_absent_app(step, state, absent):
                steps.append(step)
                state = prediction.after
                break
    return steps


def arguments(random: Random, state: State, verb: str) -> tuple[str, ...]:
    releases = [str(step) for app in state.apps.values() for step in app.history]
    backups = [str(step) for step in state.backups]
    earlier: dict[tuple[str, ...], list[str]] = {RELEASE: releases, BACKUP: backups}
    return tuple(pick(random, earlier.get(it, it) or ["0"]) for it in VERBS[verb][1])


def starts_absent_app(step: Step, state: State, absent: Sequence[str]) -> bool:
    """Those names are used only by a rename, or as the target of a restore."""
    name = step.arguments[0]
    has_volume = any(app == name for app, _ in state.volumes)
    return name in absent and name not in state.apps and not has_volume


def pick(random: Random, choices: Sequence[T]) -> T:
    """Unlike `choice`, `random` gives the same sequence in every version of Python."""
    return choices[int(random.random() * len(choices))]
