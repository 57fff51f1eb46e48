"""The ways in which a run can fail."""

from enum import Enum


class Rule(Enum):
    KEPT = "what was given stays until something that names it removes it"
    VISIBLE = "exit 0 means that the effect is visible now"
    SECRET = "a secret's value appears in no output, and a withdrawn grant is gone"
    RESTORED = "a restore gives exactly the data of the backup that it names"
    DRIFT = "the check of an earlier export fails once an app has changed"
    EXPIRY = "a backup or a volume in the trash stays until it expires"
    SUCCEEDS = "a valid command succeeds, and an invalid one fails"
    LASTS = "an accepted command lasts: an operation that began earlier never undoes it"
    RESUMES = "what an operation stops can start again"
    ATOMIC = "an operation ends done or undone, without a person"


class Violation(Exception):
    def __init__(self, rule: Rule, detail: str) -> None:
        super().__init__(detail)
        self.rule = rule
