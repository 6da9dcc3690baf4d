"""See test_libraries.py. The first argument names the library."""

import subprocess
import sys
from contextlib import ExitStack
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import httpx
import requests


def ask(library, method, url, body=None, headers=()):
    headers = dict(headers)
    if library == "curl":
        flags = [*(f"-H{name}: {text}" for name, text in headers.items()), *(["-d", body] if body else [])]
        shown = subprocess.check_output(["curl", "-sS", "-X", method, "-w", "%{http_code}", *flags, url], text=True)
        return shown[-3:], shown[:-3]
    if library == "urllib":
        try:
            reply = urlopen(Request(url, body, headers, method=method))
        except HTTPError as error:
            reply = error
        return reply.status, reply.read().decode()
    if library == "httpx":
        reply = httpx.request(method, url, content=body, headers=headers)
    else:
        reply = requests.request(method, url, data=body, headers=headers)
    return reply.status_code, reply.text


def lines_of(library, url, stack):
    if library == "curl":
        process = stack.enter_context(subprocess.Popen(["curl", "-sSN", url], stdout=subprocess.PIPE, text=True))
        stack.callback(process.kill)
        return process.stdout
    if library == "urllib":
        return map(bytes.decode, urlopen(url))
    if library == "httpx":
        return stack.enter_context(httpx.stream("GET", url)).iter_lines()
    return requests.get(url, stream=True).iter_lines(decode_unicode=True)


def main(library, url, body):
    with ExitStack() as stack:
        watch, key = lines_of(library, f"{url}/v1/watch?key=k", stack), f"{url}/v1/kv/k"
        next(watch)
        print(*ask(library, "PUT", f"{key}?forward=1", body.encode()))
        print(*ask(library, "GET", key))
        print(*ask(library, "PUT", f"{key}?forward=1", body.encode(), {"If-None-Match": "*"}))
        print(next(line for line in watch if line.startswith("data:")).strip())
        print(*ask(library, "PUT", key, body.encode()))


if __name__ == "__main__":
    main(*sys.argv[1:])
