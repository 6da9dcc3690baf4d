"""With this folder on PYTHONPATH, every Python process sees a system like macOS.

Linux's calls, ``/proc`` and ``/sys`` are gone, sockets follow the BSDs' rules, and F_FULLFSYNC exists. psutil still
sees Linux, since its own code for macOS stands in there. Each F_FULLFSYNC appends a byte to the file $FULL_SYNCS.
"""

import errno
import fcntl
import os
import socket
import sys
import time
import weakref

MISSING = {
    os: "fdatasync posix_fadvise posix_fallocate pidfd_open sched_getaffinity sched_setaffinity O_DIRECT",
    socket: "TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK TCP_CORK",
    time: "CLOCK_BOOTTIME",
}
MISSING_IN_LIBC = ("prctl", "timerfd_create", "timerfd_settime", "unshare", "setns")
UNIX_PATH_BYTES_MAX = 103
F_FULLFSYNC = 51
bound = weakref.WeakSet()


def is_psutil():
    frame = sys._getframe()
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("psutil"):
        frame = frame.f_back
    return frame is not None


def hiding(function):
    def hidden(path=".", *arguments, **options):
        if isinstance(path, str | os.PathLike) and str(path).startswith(("/proc/", "/sys/")) and not is_psutil():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return function(path, *arguments, **options)

    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if function in supported:
            supported.add(hidden)
    return hidden


def audit(event, arguments):
    if event == "ctypes.dlsym" and arguments[1] in MISSING_IN_LIBC:
        raise AttributeError(arguments[1])
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")) and not is_psutil():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(arguments[0]))
    if event in ("socket.bind", "socket.connect"):
        check_address(*arguments, binds=event == "socket.bind")


def check_address(sock, address, *, binds):
    if sock.family == socket.AF_UNIX:
        if os.fsencode(address).startswith(b"\0"):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        if len(os.fsencode(address)) > UNIX_PATH_BYTES_MAX:
            raise OSError("AF_UNIX path too long")
    elif binds and address[0].startswith("127.") and address[0] != "127.0.0.1":
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    elif binds and sock.type == socket.SOCK_STREAM and isinstance(sock, socket.socket):
        if address[1] and any(other.fileno() >= 0 and other.getsockname() == address for other in bound):
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        bound.add(sock)


def with_full_sync(descriptor, command, *arguments, control=fcntl.fcntl):
    if command != F_FULLFSYNC:
        return control(descriptor, command, *arguments)
    with open(os.environ.get("FULL_SYNCS", os.devnull), "ab") as count:
        count.write(b".")
    return os.fsync(descriptor)


if sys.platform == "linux":
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    for module, names in MISSING.items():
        for name in names.split():
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    if hasattr(os, "process_cpu_count"):  # as `os` defines it without sched_getaffinity
        os.process_cpu_count = os.cpu_count
    fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, with_full_sync
    os.stat, os.lstat, os.listdir = map(hiding, (os.stat, os.lstat, os.listdir))
    sys.addaudithook(audit)
