"""A minimal browser: verifies TLS, keeps cookies, loads a page's assets and submits its form."""

import http.client
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from html.parser import HTMLParser
from urllib.parse import urljoin

HOST = "shop.example.com"
ORIGIN = f"https://{HOST}"
VISITORS = 3


class Page(HTMLParser):
    def __init__(self, path, text):
        super().__init__()
        self.text = text
        self.assets = []
        self.asset_text = ""
        self.action = path
        self.fields = {}
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        if tag == "script" and "src" in attributes:
            self.assets.append(attributes["src"])
        elif tag == "link" and attributes.get("rel") == "stylesheet":
            self.assets.append(attributes["href"])
        elif tag == "form":
            self.action = attributes.get("action") or self.action
        elif tag == "input" and attributes.get("type") == "hidden":
            self.fields[attributes["name"]] = attributes.get("value", "")


class Visitor:
    def __init__(self, authority):
        self.tls = ssl.create_default_context(cafile=authority)
        self.cookies = {}

    def connect(self):
        stream = socket.create_connection(("127.0.0.1", 443), timeout=120)
        return self.tls.wrap_socket(stream, server_hostname=HOST)

    def can_connect(self):
        try:
            self.connect().close()
        except OSError:
            return False
        return True

    def request(self, url, body=None, headers=None, status=200):
        """Follows redirects, and returns the content type and the text. Never retries."""
        url = urljoin(ORIGIN, url)
        assert url.startswith(f"{ORIGIN}/"), f"the app sent its visitor to {url}"
        cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        headers = {"Cookie": cookies, "Accept": "text/html,*/*", **(headers or {})}
        with closing(http.client.HTTPConnection(HOST)) as connection:
            connection.sock = self.connect()
            connection.request(
                "POST" if body else "GET", url.removeprefix(ORIGIN), body, headers
            )
            response = connection.getresponse()
            text = response.read().decode()

        for cookie in response.headers.get_all("Set-Cookie", []):
            name, value = cookie.split(";")[0].split("=", 1)
            self.cookies[name] = value
        if location := response.getheader("Location"):
            return self.request(location)
        assert response.status == status, f"{url}: {response.status} {text[:300]}"
        return response.headers.get_content_type(), text

    def open(self, path):
        page = Page(path, self.request(path)[1])
        page.asset_text = self.load_assets(page)
        return page

    def load_assets(self, page):
        assert page.assets, f"the page has no assets: {page.text}"
        texts = []
        for url in page.assets:
            content_type, text = self.request(url)
            assert content_type.endswith(("/css", "/javascript")), (
                f"{url} is {content_type}"
            )
            texts.append(text)
        return "".join(texts)

    def submit(self, page, **fields):
        body = "".join(
            f'--boundary\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n'
            for name, value in (page.fields | fields).items()
        )
        headers = {
            "Content-Type": "multipart/form-data; boundary=boundary",
            "Origin": ORIGIN,
        }
        return self.request(page.action, f"{body}--boundary--\r\n", headers)[1]


@contextmanager
def under_load(authority, path):
    """Loads the page with its assets until the block ends. Yields a list with an item per load."""
    done = threading.Event()
    loads = []

    def visit():
        visitor = Visitor(authority)
        while not done.wait(0.3):
            loads.append(visitor.open(path).assets)

    with ThreadPoolExecutor(VISITORS) as pool:
        visits = [pool.submit(visit) for _ in range(VISITORS)]
        try:
            yield loads
        finally:
            done.set()
    for each in visits:
        each.result()
    assert loads
