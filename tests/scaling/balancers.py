"""Debian's nginx, HAProxy and Varnish, each with a list that `ingress backends` keeps, and clients for them."""

import collections
import http.client
import itertools
import subprocess
import threading
import time
from pathlib import Path
from typing import NamedTuple

HOME = Path("/home/ann")


class Balancer(NamedTuple):
    format: str
    port: int
    configuration: str
    start: str
    reload: str

    def list_file(self):
        return HOME / f"{self.format}.list"

    def run(self):
        """Starts it and its `ingress backends`. Both end with the lab."""
        (HOME / f"{self.format}.conf").write_text(self.configuration)
        command = [
            "as_user",
            "nodectl",
            "ingress",
            "backends",
            self.format,
            self.list_file(),
        ]
        subprocess.run([*command, "--once"], check=True)
        subprocess.run(
            ["as_user", "sh", "-c", f"PATH=$PATH:/usr/sbin; {self.start}"], check=True
        )
        subprocess.Popen([*command, "--reload", f"PATH=$PATH:/usr/sbin; {self.reload}"])

    def is_loaded(self, nodes):
        """Whether it has loaded a list of exactly these machines."""
        text = self.list_file().read_text()
        listed = {number for number in range(1, 8) if f"10.99.0.1{number}" in text}
        return (
            listed == set(nodes)
            and not (HOME / f".{self.format}.list.reload-pending").exists()
        )


NGINX = f"""
pid {HOME}/nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    include {HOME}/nginx.list;
    server {{
        listen 127.0.0.1:8001;
        location / {{ proxy_pass http://nodectl; proxy_set_header Host $host; }}
    }}
}}
"""
HAPROXY = """
defaults
    mode http
    timeout connect 5s
    timeout client 50s
    timeout server 50s
frontend web
    bind 127.0.0.1:8002
    default_backend nodectl
"""
VARNISH = f"""
vcl 4.1;
include "{HOME}/varnish.list";
sub vcl_recv {{
    set req.backend_hint = nodectl.backend();
    return (pass);
}}
"""
RUN_NGINX = f"nginx -e stderr -p {HOME} -c nginx.conf"
BALANCERS = [
    Balancer("nginx", 8001, NGINX, RUN_NGINX, f"{RUN_NGINX} -s reload"),
    Balancer(
        "haproxy",
        8002,
        HAPROXY,
        "haproxy -W -D -p haproxy.pid -f haproxy.conf -f haproxy.list",
        "haproxy -cq -f haproxy.conf -f haproxy.list && kill -USR2 $(cat haproxy.pid)",
    ),
    Balancer(
        "varnish",
        8003,
        VARNISH,
        f"varnishd -n {HOME}/varnish -a 127.0.0.1:8003 -f {HOME}/varnish.conf -s malloc,16m -p thread_pool_min=10",
        f"/usr/share/varnish/varnishreload -n {HOME}/varnish",
    ),
]


class Load:
    """A client for each balancer and app. It alternates GET and POST, and repeats no request."""

    def __init__(self, apps):
        self.results = collections.Counter()
        self.lock = threading.Lock()
        self.is_over = threading.Event()
        self.threads = [
            threading.Thread(target=self.send, args=pair, daemon=True)
            for pair in itertools.product(BALANCERS, apps)
        ]
        for thread in self.threads:
            thread.start()

    def send(self, balancer, app):
        for method in itertools.cycle(["GET", "POST"]):
            if self.is_over.wait(0.05):
                return
            connection = http.client.HTTPConnection(
                "127.0.0.1", balancer.port, timeout=30
            )
            try:
                connection.request(
                    method, "/cgi-bin/page", headers={"Host": f"{app}.test"}
                )
                response = connection.getresponse()
                body = response.read()
                result = (
                    "served"
                    if body == b"hello\n"
                    else f"status {response.status}: {body[:300]}"
                )
            except (OSError, http.client.HTTPException) as error:
                result = repr(error)
            connection.close()

            if result != "served":
                print(
                    f"{time.strftime('%T')} {method} for {app} through {balancer.format}: {result}"
                )
            with self.lock:
                self.results[balancer.format, result] += 1

    def finish(self):
        """Returns the number of requests by balancer and result."""
        self.is_over.set()
        for thread in self.threads:
            thread.join()
        return dict(self.results)
