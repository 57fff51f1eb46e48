"""Merges the rustdoc JSON of a workspace's crates into one document, as if they were one crate."""

import json
from pathlib import Path

from spelling import Json

# The keys under which rustdoc puts an id or a list of ids.
ID_KEYS = {"id", "items", "impls", "implementations", "variants", "fields", "tuple"}


def renumbered(node: Json, ids: dict[int, int], offset: int, key: str = "") -> Json:
    if isinstance(node, dict):
        return {name: renumbered(inner, ids, offset, name) for name, inner in node.items()}
    if isinstance(node, list):
        return [renumbered(inner, ids, offset, key) for inner in node]
    return ids.get(node, offset + node) if key in ID_KEYS and isinstance(node, int) else node


def merge(directory: Path, root: str) -> Json:
    """Each crate gets its own range of ids. An item of another crate is found by its defining path."""
    documents = {path.stem: json.loads(path.read_text()) for path in sorted(directory.glob(f"{root}*.json"))}
    offsets = {name: number * 10**7 for number, name in enumerate(documents)}
    defined = {
        (entry["kind"], *entry["path"]): offsets[name] + int(key)
        for name, document in documents.items()
        for key, entry in document["paths"].items()
        if entry["crate_id"] == 0
    }

    merged = documents[root] | {"index": {}, "paths": {}, "root": offsets[root] + documents[root]["root"]}
    for name, document in documents.items():
        offset = offsets[name]
        ids = {
            int(key): defined.get((entry["kind"], *entry["path"]), offset + int(key))
            for key, entry in document["paths"].items()
            if entry["crate_id"] != 0
        }
        own = {key: item for key, item in document["index"].items() if item["crate_id"] == 0}
        merged["index"] |= {offset + int(key): renumbered(item, ids, offset) for key, item in own.items()}
        merged["paths"] |= {offset + int(key): entry for key, entry in document["paths"].items()}
    return merged
