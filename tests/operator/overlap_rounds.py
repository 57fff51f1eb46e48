"""The rounds of two clients, and their text form.

In the round `3 restore team-web 1.5 import-volume team-api`, one client restores the project. 1.5 seconds after the
cluster has stored that operation, the other imports a volume. A verb for a node takes the one with the app's volume.
"""

from dataclasses import astuple, dataclass
from random import Random

from generate import pick
from steps import MEMBERS

# It is in no project, and has a standby.
LONE_APP = "shop"
APPS = (*MEMBERS, LONE_APP)

PROJECT_OPERATIONS = ("deploy", "backup", "restore")
OPERATIONS = (*PROJECT_OPERATIONS, "move", "drain")
COMMANDS = (
    *("hotfix", "config-set", "stop", "restart", "write", "import-volume"),
    *("cordon", "drain", "move", "quota", "cancel", "kill-leader", "kill-node"),
    "deploy",
)
DELAYS_SECONDS = (0.0, 0.0, 0.5, 1.0, 2.0, 3.0, 5.0)


@dataclass(frozen=True)
class Round:
    number: int
    operation: str
    subject: str
    delay_seconds: float
    command: str
    target: str

    def __str__(self) -> str:
        return " ".join(map(str, astuple(self)))


def generate(seed: int, count: int) -> str:
    random = Random(seed)
    rounds = []
    for number in range(1, count + 1):
        operation = pick(random, OPERATIONS)
        subject = pick(random, MEMBERS if operation in PROJECT_OPERATIONS else APPS)
        delay = pick(random, DELAYS_SECONDS)
        command = pick(random, COMMANDS)
        target = subject if random.random() < 0.8 else pick(random, APPS)
        rounds.append(Round(number, operation, subject, delay, command, target))
    return "\n".join(map(str, rounds))


def parse(text: str) -> list[Round]:
    """Reads one round a line, and skips comments, which start with `#`."""
    rounds = []
    for line in text.splitlines():
        match line.partition("#")[0].split():
            case []:
                pass
            case [number, first, subject, delay, second, target] if (
                first in OPERATIONS
                and second in COMMANDS
                and {subject, target} <= {*APPS}
            ):
                seconds = float(delay)
                rounds.append(
                    Round(int(number), first, subject, seconds, second, target)
                )
            case _:
                raise ValueError(f"invalid round {line!r}: see overlap_rounds.py")
    return rounds
