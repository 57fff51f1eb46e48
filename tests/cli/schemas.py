"""Holds docs/schemas to the parsers, through `nodectl app validate`. The argument is the binary.

Every table must have the keys that its parser lists, and the schema must accept every file that the parser accepts:
the manual's examples, and a value of each type under each key. A key with a few choices must refuse other words.
"""

import json
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jsonschema import Draft7Validator  # type: ignore[import-untyped]

ROOT = Path(__file__).resolve().parents[2]
CLUSTER = "nodectl-cluster"
SAMPLES = ["web", "1", 1, 0.5, True, False, ["web"], {}]
UNKNOWN = "zzzzzzzzzzzz"
CHOICES = re.compile(r'Type: (boolean, )?`"[a-z]+"`((,| or) `"[a-z][\w:-]*"`)+( or 0 to 100)?\.')
# The keys that a table needs, by the name of its definition.
REQUIRED: dict[str, dict[str, Any]] = {
    "nodectl": {
        "": {"app": "shop"},
        "project": {"name": "shop"},
        "secret": {"secret": "key"},
        "autoscale": {"max": 2},
        "liveness": {"tcp": True},
        "window": {"days": "mon", "count": 2},
        "uptests": {"dir": "/tests"},
        "volume": {"name": "data", "path": "/data"},
        "file": {"source": "a", "path": "/a"},
        "secret_file": {"name": "key"},
        "sidecar": {"image": "proxy"},
        "affinity": {"app": "other"},
        "job": {"name": "report", "command": "report"},
        "action": {"name": "first", "command": "first"},
        "cleanup": {"command": "clean"},
        "deploy": {"strategy": "canary"},
        "release_command": {"command": "migrate"},
        "pipeline": {"context": "production"},
    },
    CLUSTER: {
        "backups": {"store": "s3://bucket/prefix"},
        "receiver": {"kind": "slack", "url_env": "URL"},
        "outside": {"addresses": ["192.0.2.1"]},
        "database": {"engine": "postgres"},
        "project": {"files": ["../compose.yaml"]},
    },
}


class Format:
    def __init__(self, name: str) -> None:
        self.name = name
        self.schema = json.loads((ROOT / f"docs/schemas/{name}.json").read_text())
        Draft7Validator.check_schema(self.schema)
        self.validator = Draft7Validator(self.schema)
        # An environment is parsed as the top level, after a merge.
        self.visited = {"environment"}

    def probes(self, node: Any, name: str = "") -> Iterator[tuple[Any, set[str]]]:
        """Values for a node of the schema. One with an unknown key comes with the keys of that table."""
        target = node.get("$ref", "").removeprefix("#/definitions/")
        if target and target not in self.visited:
            self.visited.add(target)
            yield from self.probes(self.schema["definitions"][target], target)
        for choice in node.get("anyOf", []):
            yield from self.probes(choice)
        if "items" in node:
            yield from (([value], keys) for value, keys in self.probes(node["items"]))
        if entry := node.get("additionalProperties"):
            yield from (({"web": value}, keys) for value, keys in self.probes(entry))

        if "properties" in node:
            base = REQUIRED[self.name].get(name, {})
            yield base | {UNKNOWN: 1}, set(node["properties"])
            for key, child in node["properties"].items():
                # A job has either a command or actions.
                rest = {"name": "report"} if key == "action" else base
                yield from ((rest | {key: sample}, set()) for sample in SAMPLES)
                yield from ((rest | {key: it}, keys) for it, keys in self.probes(child))

    def parse(self, texts: list[str]) -> list[str]:
        """The parser's errors for each text."""
        with tempfile.TemporaryDirectory() as scratch:
            Path(scratch, "compose.yaml").write_text("services: {web: {image: shop}}")
            errors = {f"{at}/{self.name}.toml": "" for at in range(len(texts))}
            for file, text in zip(errors, texts, strict=True):
                Path(scratch, file).parent.mkdir()
                Path(scratch, file).write_text(text)
            command = [str(Path(sys.argv[1]).resolve()), "app", "validate", "-ojson", *errors]
            done = subprocess.run(command, cwd=scratch, capture_output=True, check=False)
        for error in json.loads(done.stdout)["errors"]:
            errors[error["file"]] += error["message"] + "\n"
        return list(errors.values())

    def refusal(self, document: Any) -> str:
        return "; ".join(it.message for it in self.validator.iter_errors(document))

    def problems(self) -> Iterator[str]:
        probes = list(self.probes(self.schema))
        assert self.visited >= set(self.schema["definitions"])
        texts = ["\n".join(pairs(document)) for document, _ in probes]
        results = self.parse(texts)
        assert results.count("") > 40, results

        for (document, keys), errors in zip(probes, results, strict=True):
            if keys:
                listed = re.findall(r"(?:known keys are|expected one of) (.*)", errors)
                if different := keys ^ set(re.findall(r"\w+", " ".join(listed))):
                    yield f"{document}: only one side has {different}: {errors}"
                if not self.refusal(document):
                    yield f"{document}: the schema accepts an unknown key"
            elif self.name == CLUSTER and isinstance(document.get("app"), str):
                continue  # Such a file is read as a manifest.
            elif not errors and (refusal := self.refusal(document)):
                yield f"{document}: only the schema refuses it: {refusal}"


def choice_problems(manifest: Format) -> Iterator[str]:
    for name, table in manifest.schema["definitions"].items():
        for key, node in table.get("properties", {}).items():
            has_choices = CHOICES.search(node.get("description", ""))
            if has_choices and Draft7Validator(node).is_valid(UNKNOWN):
                yield f"{name}.{key}: the schema accepts any word"


def pairs(table: dict[str, Any]) -> list[str]:
    return [f"{key} = {to_toml(value)}" for key, value in table.items()]


def to_toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(pairs(value)) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(to_toml, value)) + "]"
    return json.dumps(value)


def example_problems(manifest: Format, cluster: Format) -> Iterator[str]:
    texts = [(ROOT / "src/model/manifest/tests/everything.toml").read_text()]
    for page in [ROOT / "README.md", *ROOT.glob("docs/*.md")]:
        texts += re.findall(r"```toml\n(.*?)```", page.read_text(), re.DOTALL)
    of_cluster = [text for text in texts if CLUSTER in text.splitlines()[0]]

    yield from cluster.parse(of_cluster)
    for text in texts:
        if text in of_cluster:
            yield cluster.refusal(tomllib.loads(text))
        else:
            yield manifest.refusal({"app": "shop"} | tomllib.loads(text))


def main() -> None:
    manifest = Format("nodectl")
    cluster = Format(CLUSTER)
    overrides = set(manifest.schema["definitions"]["environment"]["properties"])
    assert overrides ^ set(manifest.schema["properties"]) == {"environment", "pipeline"}
    tables = set(cluster.schema["definitions"]["environment"]["properties"])
    assert tables ^ set(cluster.schema["properties"]) == {"environment", "production"}

    problems = [*manifest.problems(), *cluster.problems(), *choice_problems(manifest)]
    problems += filter(None, example_problems(manifest, cluster))
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
