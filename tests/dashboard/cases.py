"""Work in the dashboard that depends on another service. The CLI only prepares, and checks the results."""

import signal

import pages
import recovery
import services
from services import HOST, shell


def registry(browser):
    services.registry()
    browser.open("new?from=image")
    browser.submit("main form", image="hub.example.com:5000/blog:2")
    browser.sees("blog:2", within="main form .error")

    browser.submit("main form", image="hub.example.com:5000/blog:1")
    browser.sees("blog", within="dialog")
    assert "blog" not in shell("nodectl app ls")
    browser.submit()
    shell(f"await 'Hello' curl -s -H 'Host: blog.localhost' http://{HOST}")


def typed_text(browser):
    shell("nodectl deploy --image shop:1.4 --name notes")
    command = "bin/server  since=2020-01-02T03:04:05Z"
    browser.dialog("apps/notes?tab=settings", "settings?app=notes&process=web")
    browser.fill("dialog form", {"key.web.command": command})
    browser.click("dialog .more > summary")
    browser.sees(command.split()[1], within="dialog [data-details]")
    browser.sees(command, within="dialog [data-cli]")


def stale_plan(browser):
    browser.open("new?from=image")
    browser.submit("main form", image="shop:1.4", app="race", port="8080")
    browser.sees("Creates the app race from the image shop:1.4.", within="dialog")
    browser.click("dialog .more > summary")
    browser.sees("process.web.port", within="dialog")

    shell("nodectl deploy --image shop:1.4 --name race --port 8080")
    browser.submit()
    browser.sees("the plan has changed", within="dialog")
    browser.until("return !/Creates the app|process.web.port/.test($('dialog').innerText)")


def forge(browser):
    token = services.forge()
    url = f"http://{HOST}:3000/ann/wiki.git"
    browser.act("new?from=repository", "repo-connect", url=url, token="expired", allow_http=True)
    browser.sees("Authentication failed", within="dialog .error")
    assert browser.value("url") == url

    browser.submit(token=token)
    browser.until("return $('dialog [data-details]').textContent.includes('Creates the app wiki')")
    browser.submit()
    shell("await one nodectl exec wiki -- cat /version")
    services.push(token, "two")
    shell("await two nodectl exec wiki -- cat /version")

    browser.act("apps/wiki?tab=builds", "repo-disconnect")
    browser.sees("Disconnected")
    assert shell("nodectl exec wiki -- cat /version") == "two\n"


def bucket(browser):
    server = services.bucket()
    shell("shop '[process.web]' 'volumes = [\"data:/data\"]'; nodectl exec shop -- sh -c 'echo order >/data/orders'")
    keys = services.S3_KEYS | {"secret_access_key": "wrong"}
    browser.act("backups", "backup-store", url="s3://backups/shop", endpoint=f"http://{HOST}:8333", **keys)
    browser.sees("the store was not set", within="dialog .error")
    assert browser.value("url") == "s3://backups/shop"

    browser.submit(**services.S3_KEYS)
    browser.sees("Backups are on")
    shell("await '^shop/data.1 +ok' nodectl backups show; nodectl exec shop -- rm /data/orders")
    browser.act("volumes/shop/data.1", "backup-verify")
    browser.sees("verified")

    # Pages still open while the store hangs.
    server.send_signal(signal.SIGSTOP)
    browser.open("backups")
    browser.sees("s3://backups/shop")
    server.send_signal(signal.SIGCONT)

    browser.act("volumes/shop/data.1", "restore")
    shell("await order nodectl exec shop -- cat /data/orders")


def certificates(browser):
    shell("nodectl deploy --image shop:1.4 --app site")
    browser.act("apps/site?tab=routes", "domain-add", host="site.example.com")
    shell(f"await Pebble sh -c 'openssl s_client -connect {HOST}:443 -servername site.example.com </dev/null'")
    browser.open("apps/site?tab=routes")
    browser.sees("Pebble Intermediate CA")

    shell("nodectl ingress set --acme-directory https://ca.example.com:14001/dir")
    browser.act("apps/site?tab=routes", "domain-add", host="news.example.com")
    browser.sees("ca.example.com:14001")
    shell("nodectl ingress set --acme-directory https://ca.example.com:14000/dir")


def receivers(browser):
    def test(name, **fields):
        browser.act("alerts", "receiver-add", name=name, **fields)
        browser.sees(f"Saved receiver {name}.")
        browser.act("alerts", f"receiver-test?name={name}")

    bodies = services.chat()
    for kind in ["slack", "discord", "teams"]:
        test(kind, kind=kind, url=f"http://{HOST}:9000/hook")
        browser.sees(f"Delivered to {kind}.")
    assert len(bodies) == 3

    inbox = services.mail()
    addresses = {"from": "ops@example.com", "to": "ann@example.com"}
    test("mail", kind="email", url=f"smtp://{HOST}:2525", tls="none", **addresses)
    browser.sees("Delivered to mail.")
    assert "To: ann@example.com" in inbox.read_text()

    test("revoked", kind="slack", url=f"http://{HOST}:9000/revoked")
    browser.sees("403", within="dialog .error")
    browser.sees("failing", within="#receiver-revoked")
    with services.silent(9001):
        test("silent", kind="slack", url=f"http://{HOST}:9001/hook")
        browser.sees("no response", within="dialog .error")


def valkey(browser):
    services.valkey_image()
    shell("nodectl deploy --image shop:1.4 --app cart")
    browser.act("databases", "db-create", engine="valkey", name="cache", image="shop:1.4")
    browser.sees("VALKEY_VERSION", within="dialog .error")
    browser.submit(image="valkey:9")
    browser.until("return $('h1').textContent === 'cache' && $('.heading .badge').textContent === 'ready'")
    browser.act("databases/cache", "db-attach", app="cart")
    browser.sees("REDIS_URL")
    shell("await @cache.internal nodectl exec cart -- env; nodectl db connect cache SET item teapot")

    shell("nodectl backups run cache; nodectl db connect cache DEL item")
    browser.act("volumes/cache/data.1", "restore")
    shell("await teapot nodectl db connect cache GET item")


def postgres(browser):
    shell("""postgres_image postgres:15; nodectl db add postgres books --image postgres:15
        nodectl db connect books -c 'CREATE TABLE orders AS SELECT 42 AS id'
        nodectl db connect books -c BEGIN -c 'LOCK orders' -c 'SELECT pg_sleep(600)' &>~/holder.log &
        await pg_sleep nodectl db show books
        nodectl db connect books -c 'ALTER TABLE orders ADD note text' &>~/waiter.log &
        await blocked nodectl why books --since 1h""")
    browser.open("apps/books?tab=incidents")
    browser.click(".incident .button")
    browser.click("[data-dialog*=db-kill]")
    browser.submit()
    shell("await 'ALTER TABLE' cat ~/waiter.log")

    browser.act("databases/books", "db-remove", confirm="books")
    browser.sees("Removing books.")
    shell("await books/data.1 nodectl volume ls --deleted")
    browser.act("volumes", "undelete?volume=books")
    browser.sees("create an app or a database named books")
    browser.act("databases", "db-create", name="books", image="postgres:15")
    browser.sees("Start on the undeleted volumes", within="dialog .consent")
    browser.submit(reuse_volumes=True)
    shell("await 42 nodectl db connect books -Atc 'SELECT id FROM orders'")


def busy_server(browser):
    """The first request for a tenant waits for its apps, and does not act as if there were none."""
    shell("tenant_with_app slow ledger")
    shell("node=$(cat /var/lib/nodectl/lock); kill -STOP $node; (sleep 5; kill -CONT $node) &>/dev/null &")
    dialog = browser.run("return fetch('/ui/t/slow/do/scale?app=ledger').then((reply) => reply.text())")
    assert "Scale ledger" in dialog, dialog


def single_sign_on(browser):
    dashboard = "https://dash.example.com"
    issuer = services.identity_provider(dashboard)
    shell(f"""nodectl ingress set --dashboard-host dash.example.com
        nodectl user oidc set --issuer {issuer} --client-id nodectl --client-secret-file ~/client-secret --ca ~/ca.pem
        nodectl user oidc map dev default --role viewer
        await 'single sign-on' curl -sk {dashboard}/ui/login""")

    def sign_in(account):
        browser.until("$('[name=account]').value = arguments[0]; $('button').click(); return true", account)

    browser.open(f"{dashboard}/ui/login")
    browser.click("a.primary")
    sign_in("eve")
    browser.sees("eve@example.com")
    assert browser.run("return $('main[data-live]') === null")

    browser.until("[...document.links].find((link) => link.text === 'Use another account').click(); return true")
    sign_in("ann")
    browser.until("return $('main[data-live]') !== null")
    browser.open(f"{dashboard}/ui/databases")
    assert browser.run("return $('main[data-live]') !== null && $('[data-dialog*=db-create]') === null")


def drain(browser):
    shell("""postgres_image postgres:15; nodectl db add postgres main --image postgres:15 --members 3
        nodectl db connect main -c 'CREATE TABLE orders AS SELECT 42 AS id'""")
    node = shell("nodectl db show main | grep -m1 -E 'node-.*primary|primary.*node-' | grep -o 'node-[0-9]'").strip()

    browser.dialog(f"nodes/{node}", "drain")
    browser.sees("main", within="dialog")
    browser.submit()
    browser.sees(f"Draining {node}.")
    shell(f"await 'node-[^{node[-1]}].*primary|primary.*node-[^{node[-1]}]' nodectl db show main")
    shell("await 42 nodectl db connect main -Atc 'TABLE orders'")


def queue(browser):
    services.valkey_image()
    shell("""nodectl db add valkey jobs --image valkey:9; nodectl db switchover jobs
        nodectl db connect jobs RPUSH mail a b c""")
    browser.open("databases/jobs")
    roles = "[1, 2, 3].map((slot) => $(`#member-${slot}`).cells[1].innerText)"
    browser.until(f"return {roles}.sort().join() === 'primary,standby,standby'")
    browser.act("databases/jobs", "backup-run")
    shell("await ' ok ' nodectl backups show jobs")

    shell("""cat >~/mailer.toml <<'END'
        app = "mailer"
        image = "valkey:9"
        databases = ["jobs"]
        [process.worker]
        command = ["sleep", "9000"]
        stop.signal = "KILL"
        autoscale = { max = 3, command = ["sh", "-c", "valkey-cli -u $REDIS_URL LLEN mail"], target = 2, interval = "1s" }
END
        nodectl deploy -f ~/mailer.toml""")
    browser.open("apps/mailer")
    browser.sees("its command prints 3, for a target of 2 each", within="#scaling-worker")
    shell("nodectl db connect jobs SET mail text")
    browser.sees("WRONGTYPE", within="#scaling-worker")


# The function of the manual's tests that starts the cluster, and the cases that share it.
CLUSTERS = {
    "one_node": [
        registry,
        typed_text,
        stale_plan,
        forge,
        bucket,
        certificates,
        receivers,
        valkey,
        postgres,
        recovery.removed_project,
        recovery.files_outside_volumes,
        recovery.volume_of_a_stopped_app,
        recovery.change_of_store,
        pages.failed_secret,
        pages.clients,
        pages.cache_hits,
        pages.reach,
        pages.mistyped_repository,
        pages.new_node,
        busy_server,
        single_sign_on,
    ],
    "three_nodes": [queue, drain, recovery.lost_node],
}
