"""A CDN in front of 10.77.0.1. Its mode is in the file `mode`.

As Cloudflare documents, `flexible` requests the origin over HTTP, and status 521 means that the origin is down.
"""

import http.client
import http.server
import pathlib
import ssl
import threading


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        mode = pathlib.Path("mode").read_text().strip()
        if mode == "plain-server":
            return self.send_error(404)

        host = self.headers["Host"]
        origin = http.client.HTTPConnection("10.77.0.1", 443 if mode == "full" else 80)
        origin.connect()
        if mode == "full":
            origin.sock = ssl.create_default_context(cafile="cert.pem").wrap_socket(origin.sock, server_hostname=host)
        origin.request("GET", self.path, headers={"Host": host})
        response = origin.getresponse()

        self.send_response(521 if mode == "origin-down" else response.status)
        self.send_header("CF-Ray", "230b030023ae2822-SJC")
        if location := response.getheader("Location"):
            self.send_header("Location", location)
        self.end_headers()
        self.wfile.write(b"" if mode == "origin-down" else response.read())


plain = http.server.ThreadingHTTPServer(("10.77.0.2", 80), Handler)
secure = http.server.ThreadingHTTPServer(("10.77.0.2", 443), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("cert.pem", "key.pem")
secure.socket = context.wrap_socket(secure.socket, server_side=True)
threading.Thread(target=plain.serve_forever).start()
secure.serve_forever()
