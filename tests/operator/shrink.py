"""Shortens a failing list of steps, until the failure needs each one that is left."""

from collections.abc import Callable, Iterator

from model import predict_all
from steps import ANY_APP, FEATURES, Step, parse
from trial import Failure

Run = Callable[[list[Step]], Failure | None]


def shrink(failure: Failure, run: Run, trials_max: int) -> tuple[Failure, bool]:
    """Returns the shortest failure of the same kind, and whether the search ended within `trials_max` trials."""
    tried: set[tuple[Step, ...]] = set()
    while True:
        steps = parse(failure.script)
        for candidate in candidates(steps):
            # A trial takes many seconds, so the model first removes the steps that have lost their meaning.
            candidate = [prediction.step for prediction in predict_all(candidate)]
            is_shorter = len(candidate) < len(steps) and steps[-1] in candidate
            if not is_shorter or tuple(candidate) in tried:
                continue
            if len(tried) == trials_max:
                return failure, False

            tried.add(tuple(candidate))
            result = run(candidate)
            if result and result.rule == failure.rule:
                failure = result
                break
        else:
            return failure, True


def candidates(steps: list[Step]) -> Iterator[list[Step]]:
    """The lists to try, with the largest likely gains first. Each keeps the failing step."""
    *earlier, last = steps
    # A fault rarely needs every app and every feature.
    if len(earlier) > 4:
        for app in ANY_APP:
            if app not in last.arguments:
                yield [it for it in earlier if app not in it.arguments] + [last]
        for verbs in FEATURES.values():
            first = earlier[:1]
            yield first + [it for it in earlier[1:] if it.verb not in verbs] + [last]

    size = len(earlier)
    while size > 0:
        size //= 2
        for start in range(0, len(earlier), max(size, 1)):
            yield earlier[:start] + earlier[start + max(size, 1) :] + [last]
