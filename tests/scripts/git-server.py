#!/usr/bin/env python3
"""Serves the repositories in DIR over HTTPS on loopback, through Git's own `http-backend`.

    git-server.py DIR USER:TOKEN

Writes its certificate to DIR/server.pem, prints its port, and ends when its standard input does.
"""

import base64
import http.server
import os
import ssl
import subprocess
import sys
import threading

ROOT, LOGIN = sys.argv[1:]


class Handler(http.server.BaseHTTPRequestHandler):
    """Passes each authenticated request to the CGI program (RFC 3875)."""

    def do_GET(self):
        if self.headers["Authorization"] != "Basic " + base64.b64encode(LOGIN.encode()).decode():
            return self.send_error(403)
        path, _, query = self.path.partition("?")
        cgi = {
            "GIT_PROJECT_ROOT": ROOT,
            "GIT_HTTP_EXPORT_ALL": "1",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
            "HTTP_GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
        }
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        output = subprocess.run(["git", "http-backend"], input=body, env=os.environ | cgi, stdout=subprocess.PIPE).stdout
        self.wfile.write(b"HTTP/1.0 404 Not Found\r\n" if output.startswith(b"Status") else b"HTTP/1.0 200 OK\r\n")
        head, _, content = output.partition(b"\r\n\r\n")
        self.wfile.write(head + b"\r\nContent-Length: %d\r\n\r\n" % len(content) + content)

    do_POST = do_GET

    def log_message(self, *_):
        pass


certificate, key = f"{ROOT}/server.pem", f"{ROOT}/server.key"
request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=git"
names = ["-addext", "subjectAltName=IP:127.0.0.1"]
subprocess.run([*request.split(), *names, "-keyout", key, "-out", certificate], check=True, capture_output=True)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(certificate, key)
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
sys.stdin.read()
