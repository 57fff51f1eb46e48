"""The outside services of the cases. All listen on this namespace's own address, and end with it."""

import json
import os
import socket
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from browser import wait_for

ROOT = Path(__file__).resolve().parents[2]
HOME = Path.home()
HOST = "10.0.0.1"
S3_KEYS = {"access_key_id": "tester", "secret_access_key": "not-a-secret"}


def shell(script):
    """Runs a script that may use the functions of the manual's tests."""
    script = f". {ROOT}/tests/manual/setup.sh; set -e; {script}"
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{script}: {done.stdout}{done.stderr}"
    return done.stdout


def is_open(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def start(port, command, directory=HOME):
    log = HOME / f"{port}.log"
    with log.open("w") as output:
        process = subprocess.Popen(["bash", "-c", command], cwd=directory, stdout=output, stderr=output)
    wait_for(log.read_text, lambda: is_open(port))
    return process


def silent(port):
    """Accepts connections and never answers, for as long as the result is kept."""
    return socket.create_server((HOST, port))


def registry():
    config = {"version": 0.1, "storage": {"filesystem": {"rootdirectory": f"{HOME}/registry"}}}
    tls = {"certificate": f"{HOME}/server.pem", "key": f"{HOME}/server.key"}
    (HOME / "registry.yml").write_text(json.dumps(config | {"http": {"addr": f"{HOST}:5000", "tls": tls}}))
    start(5000, "exec docker-registry serve registry.yml")
    shell("""umoci config --image ~/layout:base --tag next --config.cmd bin/server
        skopeo --insecure-policy copy --dest-tls-verify=false oci:$HOME/layout:next docker://hub.example.com:5000/blog:1""")


def forge():
    """Gitea, with the private repository ann/wiki. Returns a token."""
    settings = f"""RUN_USER = nobody
[server]\nHTTP_PORT = 3000\nROOT_URL = http://{HOST}:3000/\nDISABLE_SSH = true\nOFFLINE_MODE = true
[database]\nDB_TYPE = sqlite3\n[security]\nINSTALL_LOCK = true\n[webhook]\nALLOWED_HOST_LIST = private
[repository]\nENABLE_PUSH_CREATE_USER = true\nDEFAULT_BRANCH = main\n"""
    shell(f"mkdir -m 777 /srv/gitea; cp {ROOT}/target/gitea/bin/gitea /srv/gitea/")
    Path("/srv/gitea/app.ini").write_text(settings)
    os.chmod("/srv/gitea/app.ini", 0o666)
    gitea = "setpriv --reuid 65534 env HOME=/srv/gitea USER=nobody /srv/gitea/gitea -w /srv/gitea -c /srv/gitea/app.ini"
    start(3000, f"exec {gitea} web", "/srv/gitea")
    shell(f"{gitea} admin user create --username ann --password a-long-secret --email ann@example.com")
    token = shell(f"{gitea} admin user generate-access-token --username ann --scopes all --raw").split()[-1]
    shell("mkdir /srv/wiki; cd /srv/wiki; printf 'FROM shop:1.4\\nCOPY version /\\n' >Dockerfile")
    push(token, "one")
    return token


def push(token, version):
    shell(f"""cd /srv/wiki; echo {version} >version; commit {version}
        git push -q http://ann:{token}@{HOST}:3000/ann/wiki.git main""")


def bucket():
    keys = {"accessKey": S3_KEYS["access_key_id"], "secretKey": S3_KEYS["secret_access_key"]}
    identity = {"name": "tester", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
    directory = HOME / "s3"
    directory.mkdir()
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

    # Its parts talk over sockets with fixed names in /tmp.
    server = f"""exec unshare --mount sh -c 'exec 3<{ROOT}/target/seaweedfs/bin/weed; mount --bind . /tmp &&
        exec /proc/self/fd/3 server -dir=/tmp -ip=127.0.0.1 -ip.bind=0.0.0.0 -master.telemetry=false \
        -master.volumeSizeLimitMB=256 -volume.max=100 -volume.port=8090 -s3 -s3.config=/tmp/s3.json'"""
    process = start(8333, server, directory)
    signed = f"curl -sS -w %{{http_code}} --aws-sigv4 aws:amz:us-east-1:s3 -u {':'.join(S3_KEYS.values())}"
    shell(f"await '200|409' {signed} -X PUT http://{HOST}:8333/backups")
    return process


def chat():
    """Returns the list of the bodies that /hook has received. Every other path refuses."""
    bodies = []

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            if is_known := self.path.startswith("/hook"):
                bodies.append(body)
            self.send_response(200 if is_known else 403)
            self.end_headers()

        def log_message(self, *_):
            pass

    threading.Thread(target=ThreadingHTTPServer((HOST, 9000), Hook).serve_forever, daemon=True).start()
    return bodies


def mail():
    """Returns the file to which the server prints its messages."""
    start(2525, f"exec /usr/bin/python3 -um aiosmtpd -n -l {HOST}:2525")
    return HOME / "2525.log"


def identity_provider(dashboard):
    accounts = {
        "ann": {"email": "ann@example.com", "email_verified": True, "groups": ["dev"]},
        "eve": {"email": "eve@example.com", "email_verified": True, "groups": []},
    }
    (HOME / "accounts.json").write_text(json.dumps(accounts))
    (HOME / "client-secret").write_text("a secret+with:100%")
    shell("cd; cp server.pem provider.pem; cp server.key provider.key")

    issuer = "https://id.example.com:9443"
    program = f"{ROOT}/tests/fixtures/oidc-provider.mjs {ROOT}/target/oidc"
    start(9443, f"exec node {program} {issuer} {dashboard}/ui/sign-in/callback")
    return issuer


def valkey_image():
    """Packs conda-forge's Valkey as the image valkey:9."""
    shell(f"""cd; mkdir -p valkey/usr/local/bin valkey/data; programs=$(echo {ROOT}/target/valkey/bin/valkey-{{server,cli}})
        cp $programs valkey/usr/local/bin; mkdir valkey/usr/local/lib
        for library in $(ldd $programs | grep -v ':$' | grep -o '/[^ ]*' | sort -u); do
            case $library in {ROOT}/*) cp -L $library valkey/usr/local/lib;; *) cp -L --parents $library valkey;; esac
        done
        tar -C valkey -cf valkey-layer.tar .
        umoci raw add-layer --image layout:base --tag valkey valkey-layer.tar
        umoci config --image layout:valkey --config.env VALKEY_VERSION=9.0.0 --config.env PATH=/usr/local/bin:/bin
        skopeo --insecure-policy copy oci:layout:valkey oci-archive:valkey.tar:valkey:9
        nodectl image load valkey.tar""")
