"""The invariant on kept data: a backup or a volume in the trash stays until it expires. No step consents to less."""

from datetime import UTC, datetime

from failure import Rule, Violation
from node import Node

# The verbs that make or could end a copy. The next of them also finds a loss in any other step.
DATA_VERBS = {
    "backup",
    "restore",
    "restore-to",
    "restore-newest",
    "volume-rm",
    "project-rm",
    "project-backup",
    "project-restore",
    "rename",
    "remove",
}


class Inventory:
    def __init__(self, node: Node) -> None:
        self.node = node
        # The expiry of each copy that was listed last; `None` if it has none.
        self.copies: dict[str, str | None] = {}

    def check(self) -> None:
        earlier, self.copies = self.copies, self.list_copies()
        for name in sorted(earlier.keys() - self.copies.keys()):
            expiry = earlier[name]
            if expiry is None or datetime.fromisoformat(expiry) > datetime.now(UTC):
                raise Violation(Rule.EXPIRY, f"{name} is gone; its expiry was {expiry}")

    def list_copies(self) -> dict[str, str | None]:
        backups = self.node.query("backups", "ls")["backups"]
        copies = {f"backup {it['id']}": it["expires_at"] for it in backups if it["volume"]}
        for entry in self.node.query("volume", "ls", "--deleted")["volumes"]:
            # A rename changes the app. The files of a container give way to those of the next.
            volume = entry["volume"].partition("/")[2]
            if "@" not in volume:
                copies[f"{volume} with id {entry['id']} in the trash"] = entry["expires_at"]
        return copies
