"""Drives the dashboard in headless Chromium, at the width of a phone."""

import base64
import json
import subprocess
import time
import urllib.error
import urllib.request

DRIVER = "http://127.0.0.1:9515"
PATIENCE_SECONDS = 180
# The keys of WebDriver for Ctrl-A.
SELECT_ALL = "\ue009a\ue000"
FLAGS = "--headless --no-sandbox --disable-gpu --no-first-run --disable-background-networking --no-proxy-server"


def wait_for(description, check):
    """Returns the first true result of `check`. `description` is called for the error."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (result := check()):
        assert time.monotonic() < deadline, description()
        time.sleep(0.3)
    return result


def call(path, body=None):
    data = None if body is None else json.dumps(body).encode()
    try:
        with urllib.request.urlopen(DRIVER + path, data) as response:
            return json.load(response)["value"]
    except urllib.error.URLError:
        # The driver is starting, or a script met a page that is still loading.
        return None


class Browser:
    def __init__(self, screenshots=None):
        self.screenshots = screenshots
        subprocess.Popen(["chromedriver", "--port=9515"], stdout=subprocess.DEVNULL)
        wait_for(lambda: "ChromeDriver does not start", lambda: call("/status"))
        options = {"args": FLAGS.split(), "mobileEmulation": {"deviceMetrics": {"width": 375, "height": 800}}}
        wanted = {"acceptInsecureCerts": True, "goog:chromeOptions": options}
        self.session = "/session/" + call("/session", {"capabilities": {"alwaysMatch": wanted}})["sessionId"]

        self.dashboard = subprocess.Popen(["nodectl", "dashboard", "--no-open"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        login = self.dashboard.stdout.readline().decode().strip()
        self.origin = login.split("/ui/")[0]
        self.open(login)
        self.until("return $('main[data-live]') !== null")

    def open(self, page):
        call(f"{self.session}/url", {"url": page if "://" in page else f"{self.origin}/ui/{page}"})

    def run(self, script, *arguments):
        script = f"const $ = (selector) => document.querySelector(selector); {script}"
        return call(f"{self.session}/execute/sync", {"script": script, "args": arguments})

    def resize(self, width, height):
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 720}
        call(f"{self.session}/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": metrics})
        self.until("return innerWidth === arguments[0]", width)

    def screenshot(self, name):
        if self.screenshots:
            reply = call(f"{self.session}/goog/cdp/execute", {"cmd": "Page.captureScreenshot", "params": {}})
            (self.screenshots / f"{name}.png").write_bytes(base64.b64decode(reply["data"]))

    def text(self):
        return self.run("return document.body.innerText") or ""

    def until(self, script, *arguments):
        wait_for(lambda: f"{script} {arguments}, on this page:\n{self.text()}", lambda: self.run(script, *arguments))

    def sees(self, text, within="body"):
        self.until("return $(arguments[1]).innerText.includes(arguments[0])", text, within)
        assert self.run("return document.documentElement.scrollWidth") <= 375, f"the page with {text} is too wide"

    def click(self, selector):
        self.until("$(arguments[0]).click(); return true", selector)

    def type(self, selector, keys, replaces=True):
        """Presses real keys, unlike `fill`."""
        self.until("return $(arguments[0]) !== null", selector)
        (element,) = call(f"{self.session}/element", {"using": "css selector", "value": selector}).values()
        call(f"{self.session}/element/{element}/value", {"text": (SELECT_ALL if replaces else "") + keys})

    def value(self, name):
        return self.run("return $(`dialog [name='${arguments[0]}']`).value", name)

    def fill(self, form, fields):
        """True ticks a box."""
        for name, value in fields.items():
            script = """const [selector, value] = arguments;
                $(selector)[value === true ? 'checked' : 'value'] = value;
                for (const type of ['input', 'change']) $(selector).dispatchEvent(new Event(type, {bubbles: true}));
                return true"""
            self.until(script, f"{form} [name='{name}']", value)
        self.until("return $(arguments[0]).dataset.outdated === undefined", form)

    def submit(self, form="dialog form", **fields):
        self.fill(form, fields)
        self.click(f"{form} [data-busy]")

    def dialog(self, page, action):
        self.open(page)
        self.click(f"[data-dialog*='/do/{action}']")

    def open_dialog(self, target):
        """Opens `ACTION?QUERY`, as a button on the open page would."""
        script = """$('dialog').close(); $('#toast').replaceChildren();
            const button = document.body.appendChild(document.createElement('button'));
            button.dataset.dialog = `/ui/do/${arguments[0]}`; button.click(); button.remove(); return true"""
        self.until(script, target)
        self.until("return $('dialog').open || $('#toast').textContent")
        assert self.run("return $('dialog').open"), self.run("return $('#toast').textContent")

    def act(self, page, action, /, **fields):
        self.dialog(page, action)
        self.submit(**fields)
