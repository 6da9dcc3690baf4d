"""Requests written by hand: the bytes of an HTTP request, and a command of a batch."""

GENEROUS_S = 60.0


def request(method: str, target: str, body: bytes = b"", *lines: str, version: str = "1.1") -> bytes:
    length = [f"Content-Length: {len(body)}"] if body else []
    head = "\r\n".join([f"{method} {target} HTTP/{version}", "Host: x", *length, *lines, "", ""])
    return head.encode("latin-1") + body


def command(cmd, key, val=None, **more):
    return {"cmd": cmd, "key": key, "val": val, **more}
