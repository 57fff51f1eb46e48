#!/usr/bin/env python3
"""Deploys an image through the gRPC API, prints its logs, and removes it. docs/api.md shows how to run it."""

import argparse
import os
import sys
import uuid
from pathlib import Path

import grpc
from nodectl.v1 import apps_pb2, apps_pb2_grpc, types_pb2, waits_pb2, waits_pb2_grpc

APP = "example"
TIMEOUT_SECONDS = 300


def connect(address: str, authority: Path | None) -> grpc.Channel:
    if authority is None:
        return grpc.insecure_channel(address)

    tls = grpc.ssl_channel_credentials(authority.read_bytes())
    token = grpc.access_token_call_credentials(os.environ["NODECTL_TOKEN"])
    return grpc.secure_channel(address, grpc.composite_channel_credentials(tls, token))


def deploy(channel: grpc.Channel, image: str) -> None:
    apps = apps_pb2_grpc.AppsStub(channel)
    request = apps_pb2.DeployRequest(image=apps_pb2.ImageSource(image=image, app=APP))
    # A call that is repeated with the same id takes effect once.
    request_id = ("nodectl-request-id", str(uuid.uuid4()))
    reply = apps.Deploy(request, metadata=[request_id], timeout=TIMEOUT_SECONDS)

    watch = apps_pb2.WatchDeploymentRequest(app=APP, deployment=reply.deployment)
    for progress in apps.WatchDeployment(watch, timeout=TIMEOUT_SECONDS):
        if progress.waiting_for:
            print(progress.waiting_for, file=sys.stderr)
    if progress.deployment.status != types_pb2.DEPLOYMENT_STATUS_DONE:
        sys.exit(f"the deploy failed: {progress.deployment.message}")
    print(f"deployed {APP} v{reply.release}")


def print_logs(channel: grpc.Channel) -> None:
    request = apps_pb2.LogsRequest(target=APP, tail=10)
    for entry in apps_pb2_grpc.InstancesStub(channel).Logs(request, timeout=TIMEOUT_SECONDS):
        print(entry.target, entry.line.decode(errors="replace"))


def remove(channel: grpc.Channel) -> None:
    apps_pb2_grpc.AppsStub(channel).Remove(apps_pb2.AppRequest(app=APP), timeout=TIMEOUT_SECONDS)
    waits_pb2_grpc.WaitsStub(channel).ForRemoval(waits_pb2.WaitForRemovalRequest(app=APP), timeout=TIMEOUT_SECONDS)
    print(f"removed {APP}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address", help="unix:///PATH or HOST:PORT")
    parser.add_argument("image")
    parser.add_argument("--authority", type=Path, help="the cluster's CA, for TLS with the token in NODECTL_TOKEN")
    arguments = parser.parse_args()

    with connect(arguments.address, arguments.authority) as channel:
        deploy(channel, arguments.image)
        print_logs(channel)
        remove(channel)


if __name__ == "__main__":
    main()
