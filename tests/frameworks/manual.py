"""Follows one section of docs/frameworks.md."""

import re

from commands import REPOSITORY, append, shell

POSTGRES_IMAGE = "postgres:test"
BLOCK = re.compile(
    r"(?:(Create|Append to)\s`([^`]+)`:\n\n)?```(\w+)\n(.*?)```", re.DOTALL
)


def blocks(title):
    """Returns (verb, file, language, text) for each code block."""
    page = (REPOSITORY / "docs/frameworks.md").read_text()
    return BLOCK.findall(page.split(f"\n## {title}\n")[1].split("\n## ")[0])


def follow(title, source):
    """Writes the files, runs the `sh` blocks, and looks for each `text` block in their output."""
    output = ""
    for verb, file, language, text in blocks(title):
        if verb:
            assert (source / file).exists() == (verb == "Append to"), f"{verb} {file}"
            append(source / file, text)
        elif language == "sh":
            output = shell(
                text.replace("db add", f"db add --image {POSTGRES_IMAGE}"), source
            )
        elif language == "text":
            assert text in output, f"expected:\n{text}\ngot:\n{output}"
