"""What other systems get in place of Linux's calls."""

import errno
import os
import socket
from contextlib import nullcontext
from unittest import mock

import pytest

from dkv.runtime import linux


@pytest.mark.parametrize(("error", "plain_syncs"), [(None, 0), (errno.ENOTSUP, 1), (errno.EIO, 0)])
def test_f_fullfsync_falls_back_to_fsync_only_if_it_is_unsupported(
    monkeypatch: pytest.MonkeyPatch, error: int | None, plain_syncs: int
) -> None:
    monkeypatch.setattr(linux, "_F_FULLFSYNC", 51)
    with (
        mock.patch("fcntl.fcntl", side_effect=error and OSError(error, os.strerror(error))) as full,
        mock.patch("os.fsync") as plain,
        pytest.raises(OSError) if error == errno.EIO else nullcontext(),
    ):
        linux.sync(7)
    full.assert_called_once_with(7, 51)
    assert plain.call_count == plain_syncs


def test_the_keep_alive_idle_time_is_set_by_an_alternative_option_if_tcp_keepidle_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(socket, "TCP_KEEPIDLE", raising=False)
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", 16, raising=False)
    linux.keep_alive(sock := mock.Mock(), idle_s=5, interval_s=1, probes=3)
    sock.setsockopt.assert_any_call(socket.IPPROTO_TCP, 16, 5)
