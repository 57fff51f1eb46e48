#!/usr/bin/env python3
"""Measures the delay from a job's due time to its command's first output, on one node.

One job is due every second. --idle-jobs adds jobs that are due once a year, which should not change
the result. Debian: busybox-static iproute2.
"""

import argparse
import json
import time
from datetime import datetime
from pathlib import Path
from statistics import median
from typing import Any

import common

JOBS_PER_APP = 100
JOB = '[[job]]\nname = "{name}"\nschedule = "{schedule}"\ncommand = "{command}"\n'


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / 100


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=60)
    parser.add_argument("--idle-jobs", type=int, default=0)
    args = parser.parse_args()
    common.own_network()
    common.need("busybox")
    with common.nodectl() as (nodectl, process, data):
        root = Path(data).parent
        nodectl("image", "load", common.busybox_archive(f"{root}/image.tar"))

        def deploy(app: str, jobs: str) -> None:
            manifest = root / "nodectl.toml"
            manifest.write_text(f'app = "{app}"\nimage = "shop:1"\n{jobs}')
            nodectl("deploy", "-f", str(manifest))

        for first in range(0, args.idle_jobs, JOBS_PER_APP):
            numbers = range(first, min(first + JOBS_PER_APP, args.idle_jobs))
            idle = (
                JOB.format(name=f"j{n}", schedule="@yearly", command="true")
                for n in numbers
            )
            deploy(f"idle-{first}", "".join(idle))
        nodectl("job", "ls")
        cpu_before = cpu_seconds(process.pid)
        time.sleep(5)
        idle_cpu = (cpu_seconds(process.pid) - cpu_before) / 5

        tick = JOB.format(name="tick", schedule="* * * * * *", command="busybox echo")
        deploy("shop", tick + 'overlap = "allow"\nhistory = 1000\n')
        runs: dict[int, Any] = {}
        while len(runs) < args.runs:
            time.sleep(1)
            history = json.loads(nodectl("job", "history", "shop/tick", "-o", "json"))
            runs |= {r["number"]: r for r in history["runs"] if r["finished_at"]}
        delays = []
        for run in runs.values():
            if run["state"] != "succeeded":
                raise SystemExit(f"run {run['number']}: {run['message']}")
            # The command's only write sets the modification time of its log.
            log = Path(data, "tasks/delegated", run["tasks"][0]["id"])
            due = datetime.fromisoformat(run["due_at"]).timestamp()
            delays.append((log.stat().st_mtime - due) * 1000)
    print(common.machine())
    print(f"{args.idle_jobs} idle jobs: the node uses {idle_cpu:.1%} of a core")
    print(
        f"{len(delays)} runs: median {median(delays):.0f} ms from due time to output, "
        f"maximum {max(delays):.0f} ms"
    )


if __name__ == "__main__":
    main()
