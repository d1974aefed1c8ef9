"""An S3 store in memory, whose answers a test can replace."""

import http.server
import urllib.parse


class Store(http.server.BaseHTTPRequestHandler):
    """Keeps files in memory. The server's ``fault`` may answer a request instead, with a status and a body."""

    def parse_request(self):
        is_valid = super().parse_request()
        if is_valid:
            # The base class merges leading slashes, which are part of a key.
            self.path = self.requestline.split()[1]
        return is_valid

    def do_PUT(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        answer = self.server.fault(self.command, self.path)
        if self.server.honours_condition and "If-None-Match" in self.headers and self.path in self.server.files:
            answer = 412, b"<Error><Code>PreconditionFailed</Code></Error>"
        if not answer:
            self.server.files[self.path] = body
        self.answer(*answer or (200, b""))

    def do_GET(self):
        url = urllib.parse.urlparse(self.path)
        if self.server.proxy_answers:
            self.answer(*self.server.proxy_answers.pop())
        elif url.query:
            self.answer(200, self.listing(urllib.parse.parse_qs(url.query).get("prefix", [""])[0]))
        elif answer := self.server.fault(self.command, self.path):
            self.answer(*answer)
        elif self.path in self.server.files:
            self.answer(200, self.server.files[self.path])
        else:
            self.answer(404, b"")

    def do_DELETE(self):
        if self.server.delete_answers:
            self.answer(*self.server.delete_answers.pop())
            return
        self.server.files.pop(self.path, None)
        self.answer(204, b"")

    def listing(self, prefix):
        files = {path.removeprefix("/backups")[1:]: body for path, body in self.server.files.items()}
        if self.server.unlisted:
            files = {key: body for key, body in files.items() if self.server.unlisted not in key}
        entry = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
        entries = [entry.format(key, len(body)) for key, body in sorted(files.items()) if key.startswith(prefix)]
        return f"<ListBucketResult>{''.join(entries[: self.server.page_files])}</ListBucketResult>".encode()

    def answer(self, status, body, content_type="application/xml"):
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("ETag", '"1"')
        if status == 307:
            self.send_header("Location", self.path)
        self.send_header("Last-Modified", self.date_time_string())
        if self.server.sends_length:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass
