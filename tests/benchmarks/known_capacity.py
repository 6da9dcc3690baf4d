"""A mock of a node whose limit is known: it answers commands in order at a fixed pace, and pauses once."""

import threading
import time
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

OK = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
CAPACITY_PER_S = 300
PAUSE_S = 0.7


class Queue:
    """Decides when each command is answered. The command with the number ``paused`` takes PAUSE_S longer. Pure."""

    def __init__(self, paused):
        self._until_pause = paused
        self.free_s = 0.0

    def answered_s(self, now_s):
        self._until_pause -= 1
        self.free_s = max(self.free_s, now_s) + 1 / CAPACITY_PER_S + (0 if self._until_pause else PAUSE_S)
        return self.free_s


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


@contextmanager
def serving(queue, tls=None):
    """Serve on the loopback, and yield the URL. ``tls`` is a server's context."""
    lock = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self):
            with suppress(OSError):
                super().handle()

        def do_GET(self):
            self.wfile.write(OK)

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            with lock:
                at_s = queue.answered_s(time.monotonic())
            time.sleep(max(0, at_s - time.monotonic()))
            self.wfile.write(OK)

    with Server(("127.0.0.1", 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
