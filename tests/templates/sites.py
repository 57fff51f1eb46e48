"""Uses WordPress and Gitea over HTTPS. Each note has a row in the database and a file beside it."""

import base64
import json
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

from commands import run


@dataclass
class Site:
    host: str
    password: str

    def request(self, path, *options):
        """Never retries: a command that has succeeded must leave the app serving."""
        return run(
            *[
                "curl",
                "--silent",
                "--show-error",
                "--fail-with-body",
                "--max-time",
                "120",
            ],
            *["--cacert", "cert.pem", "--connect-to", "::127.0.0.1:443"],
            *options,
            f"https://{self.host}{path}",
        )


class WordPress(Site):
    template = "blogs/wordpress"

    def set_up(self):
        form = {
            "user_name": "ada",
            "admin_email": "ada@example.com",
            "admin_password": self.password,
            "admin_password2": self.password,
        }
        page = self.request("/wp-admin/install.php?step=2", "-d", urlencode(form))
        assert "Success!" in page, page

    def log_in(self):
        """Returns curl's options for the session."""
        form = urlencode({"log": "ada", "pwd": self.password})
        self.request("/wp-login.php", "-c", "cookies", "-d", form)
        nonce = self.request(
            "/wp-admin/admin-ajax.php?action=rest-nonce", "-b", "cookies"
        )
        return ["-b", "cookies", "-H", f"X-WP-Nonce: {nonce}"]

    def api(self, route, *options):
        return json.loads(self.request(f"/?rest_route=/{route}", *options))

    def write(self, note):
        session = self.log_in()
        Path("note.txt").write_text(f"Grüße, {note}")
        upload = self.api(
            "wp/v2/media", *session, "-F", f"file=@note.txt;filename={note}.txt"
        )
        path = upload["source_url"].removeprefix(f"https://{self.host}")
        post = {"title": note, "content": path, "status": "private"}
        self.api("wp/v2/posts", *session, "--json", json.dumps(post))

    def notes(self):
        posts = self.api("wp/v2/posts&status=private&context=edit", *self.log_in())
        return {it["title"]["raw"]: self.request(it["content"]["raw"]) for it in posts}

    def check_settings(self, title):
        index = self.api("&_fields=name,home")
        assert index["name"] == title, index
        assert index["home"] == f"https://{self.host}", index
        # The code and the database's schema are of the same version.
        assert "No Update Required" in self.request("/wp-admin/upgrade.php")


class Gitea(Site):
    template = "forges/gitea"

    def api(self, route, **body):
        options = ["--json", json.dumps(body)] if body else []
        return json.loads(
            self.request(f"/api/v1/{route}", "-u", f"ada:{self.password}", *options)
        )

    def set_up(self):
        self.api("user/repos", name="notes", private=True, auto_init=True)

    def write(self, note):
        content = base64.b64encode(f"Grüße, {note}".encode()).decode()
        self.api(f"repos/ada/notes/contents/{note}", content=content)
        self.api("repos/ada/notes/issues", title=note)

    def notes(self):
        titles = [issue["title"] for issue in self.api("repos/ada/notes/issues")]
        files = [self.api(f"repos/ada/notes/contents/{title}") for title in titles]
        return {it["name"]: base64.b64decode(it["content"]).decode() for it in files}

    def check_settings(self, title):
        page = self.request("/")
        assert f"<title>{title}</title>" in page, page
        assert f'"og:url" content="https://{self.host}/"' in page, page
