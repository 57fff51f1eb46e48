"""The shop's clients: a steady stream of orders, and a WebSocket that hears of shipments."""

import http.client
import json
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Self

ADDRESS = ("127.0.0.1", 8080)
HOST = "shop.localhost"
TIMEOUT_SECONDS = 15


def order(item: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection(*ADDRESS, timeout=TIMEOUT_SECONDS)
    try:
        connection.request("POST", f"/orders/{item}", headers={"Host": HOST})
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


class Orders:
    """Orders arrive within its `with` block. None waits for another, and none is repeated."""

    def __init__(self, per_second: int = 5) -> None:
        self.per_second = per_second
        # By job id, when the shop's reply arrived.
        self.accepted: dict[str, float] = {}
        # When each failed, and how.
        self.failed: list[tuple[float, str]] = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run)

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        self.thread.join()

    def run(self) -> None:
        with ThreadPoolExecutor(self.per_second * TIMEOUT_SECONDS) as pool:
            while not self.stopping.wait(1 / self.per_second):
                pool.submit(self.place)

    def place(self) -> None:
        try:
            status, body = order("teapot")
        except (OSError, http.client.HTTPException) as error:
            self.failed.append((time.monotonic(), type(error).__name__))
            return
        if status == 202:
            self.accepted[json.loads(body)["id"]] = time.monotonic()
        else:
            self.failed.append((time.monotonic(), str(status)))

    def accepted_since(self, start: float) -> list[float]:
        return sorted(at for at in list(self.accepted.values()) if at >= start)

    def failures_since(self, start: float) -> Counter[str]:
        return Counter(cause for at, cause in list(self.failed) if at >= start)


def next_shipment() -> str:
    """Opens the WebSocket, and returns its first message."""
    with socket.create_connection(ADDRESS, 60) as connection, connection.makefile("rb") as stream:
        headers = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
        key = "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
        connection.sendall(f"GET /shipments HTTP/1.1\r\nHost: {HOST}\r\n{headers}{key}\r\n".encode())
        status = stream.readline()
        assert b" 101 " in status, status
        while stream.readline().strip():
            pass

        opcode, length = stream.read(2)
        assert opcode == 0x81, "the message is not one text frame"
        return stream.read(length).decode()
