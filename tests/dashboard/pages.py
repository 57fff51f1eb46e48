"""Pages that report on an app: a change that failed, its requests, and its reach."""

from services import HOST, shell

CRASHING = """command = ["sh", "-c", "[ -z $CRASH ] && exec bin/server"]"""


def failed_secret(browser):
    shell(f"manifest '[process.web]' 'port = 8080' '{CRASHING}'; nodectl deploy --app fragile")
    browser.act("apps/fragile?tab=config", "variables", variables="CRASH=1")
    browser.sees("The last change (secret CRASH) failed, and v1 runs again.", within="main")
    assert "CRASH" not in shell("nodectl config show -a fragile")


def clients(browser):
    request = f"curl -s -o /dev/null -w %{{http_code}} -H 'Host: busy.localhost' http://{HOST}"
    shell(f"nodectl deploy --image shop:1.4 --app busy --port 8080; await 200 {request}")
    browser.open("apps/busy?tab=requests")
    browser.click(f".clients a[href*='client={HOST}']")
    browser.sees("Matching requests")

    browser.click(".clients [data-dialog*=block-add]")
    browser.until("return $('dialog [name=networks]').value === arguments[0]", HOST)
    browser.submit()
    shell(f"await 403 {request}")
    browser.sees("Unblock")


def cache_hits(browser):
    request = f"curl -si -H 'Host: leaflet.localhost' http://{HOST}"
    shell(f"""mkdir /srv/leaflet; cd /srv/leaflet; echo '<h1>Leaflet' >index.html; nodectl deploy --app leaflet
        await 'nodectl; hit' {request}""")
    browser.open("apps/leaflet?tab=requests")
    browser.sees("came from the cache")


def reach(browser):
    shell("""nodectl deploy --image shop:1.4 --app search --port 8080; mkdir /srv/store; cd /srv/store
        printf '%s\\n' 'app = "store"' 'image = "shop:1.4"' 'process.web.port = 8080' '[environment.staging]' \\
            'app = "store-staging"' 'depends_on = ["search"]' >nodectl.toml
        nodectl deploy; nodectl deploy --environment staging""")
    browser.open("apps/store-staging?tab=settings")
    browser.sees("it reaches only those that it names", within="#reach")
    browser.sees("It names: search.", within="#reach")


def mistyped_repository(browser):
    browser.open("new?from=repository")
    browser.submit("main form", url=f"http://{HOST}:1/ann/typo.git")
    browser.until("return $('main form .error').innerText !== ''")
    browser.act("", "build-dismiss")
    browser.until("return $('main .banner[id^=build-]') === null")


def new_node(browser):
    browser.act("nodes", "node-add")
    browser.sees("--token nodectl1-worker-", within="dialog")
    assert f"nodectl join {HOST}" in browser.text()
