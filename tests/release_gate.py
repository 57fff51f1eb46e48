#!/usr/bin/env python3
"""Checks the rules of the release gate in .ci/results.py, on a small repository."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parent.parent / ".ci/results.py"
GATE = "upgrades crashes ssh manual pgo systemd small-server frameworks arm64 macos"
GUIDE = "A sentence.\n\n<!-- replay: start -->\n```console\n$ nodectl status\n```\n\nA sentence.\n\n```sh\nls\n```\n"


class ReleaseGate(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        subprocess.run(["git", "init", "--quiet", self.root], check=True)
        self.write(".ci/results.txt", "")
        self.write("docs/guide.md", GUIDE)

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def results(self, *arguments, status=0):
        command = [sys.executable, SCRIPT, *arguments]
        done = subprocess.run(command, cwd=self.root, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stderr)
        return (done.stderr if status else done.stdout).strip()

    def record(self, part, outcome, status=0):
        return self.results("record", part, outcome, self.results("hash", part), "17", "3", status=status)

    def pass_gate(self):
        self.assertEqual(self.results("blocking"), GATE)
        for part in GATE.split():
            self.record(part, "passed")

    def test_a_change_outdates_only_the_parts_that_read_it(self):
        self.pass_gate()
        for name, text, outdated in [
            ("docs/guide.md", GUIDE.replace("A sentence", "A corrected sentence"), ""),
            ("docs/guide.md", GUIDE.replace("status", "top"), "manual frameworks"),
            ("docs/guide.md", GUIDE.replace("start", "stop"), "manual frameworks"),
            ("CHANGELOG.md", "## 1.0\n", ""),
            ("tests/cluster/new.rs", "", "upgrades crashes"),
            ("tests/systemd/guest.sh", "", "systemd small-server"),
            ("tools/package", "", "pgo systemd"),
            ("src/new.rs", "", GATE),
            ("unknown/file", "", GATE),
        ]:
            self.write(name, text)
            self.assertEqual(self.results("blocking"), outdated, name)
            (self.root / name).unlink()
            self.write("docs/guide.md", GUIDE)

    def test_a_soak_blocks_a_release_from_its_failure_until_a_fix_passes(self):
        self.pass_gate()
        self.results("status", "soak")

        self.record("soak", "failed")
        self.assertIn("failed earlier with the same inputs", self.record("soak", "passed", status=1))
        self.write("src/fix.rs", "")
        self.assertEqual(self.results("status", "soak", status=1), f"a release needs these parts to pass: {GATE} soak")
        self.assertEqual(self.results("failed-seed", "soak"), "17")

        self.record("soak", "passed")
        self.assertEqual(self.results("blocking"), GATE)
        self.assertEqual(self.results("failed-seed", "soak"), "")

    def test_a_pass_does_not_count_after_an_edit_during_the_run(self):
        inputs = self.results("hash", "ssh")
        self.write("src/new.rs", "")
        self.assertIn("inputs changed", self.results("record", "ssh", "passed", inputs, "1", "1", status=1))
        self.assertEqual(self.results("pending", "ssh"), "ssh")

    def test_the_parts_outside_the_gate_take_turns(self):
        for expected in ["soak", "load", "soak", "load"]:
            self.assertEqual(self.results("next", "ssh", "soak", "load"), expected)
            self.record(expected, "passed")


if __name__ == "__main__":
    unittest.main()
