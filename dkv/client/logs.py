"""Writes to the logger ``dkv.client``.

The module ``logging`` is imported late: it is rarely needed, and adds a tenth to a command's start-up time. Never log
while holding a client's lock, since a handler may use the client from another thread.
"""

import sys
lazy import logging

from dkv.client.requests.protocol import Reply, parse_refusal
from dkv.client.requests.steps import Failed, Send
lazy from dkv.client.kernel.nodes import Nodes


def _logger() -> logging.Logger:
    return logging.getLogger("dkv.client")


def log_warning(message: str) -> None:
    _logger().warning("%s", message)


def log_exception(message: str, error: Exception) -> None:
    _logger().error("%s", message, exc_info=error)


def log_info(message: str) -> None:
    _logger().info("%s", message)


def log_if_cluster_changed(nodes: Nodes) -> None:
    """Warn once if the client has changed to a new cluster."""
    left, nodes.left_cluster = nodes.left_cluster, ""
    if left:
        log_warning(
            f"dkv: this client now uses cluster {nodes.cluster[:100]!r}, which has taken over the addresses of "
            f"{left[:100]!r}. It has none of the old cluster's keys, and its revisions and fencing tokens begin anew."
        )


def _wants_debug() -> bool:
    if "logging" not in sys.modules:  # Then the program cannot have set a level.
        return False
    return _logger().isEnabledFor(logging.DEBUG)


def log_failed_attempt(what: str, node: str | None, reason: str) -> None:
    if _wants_debug():
        _logger().debug("dkv: %s failed at %s: %s", what, node, reason)


def log_if_failed(send: Send, outcome: Reply | Failed) -> None:
    """Log a request that got no reply or an error. Its query is left out, since it may have a lock's secret id."""
    if not _wants_debug() or (isinstance(outcome, Reply) and outcome.status < 300):
        return
    path = send.request.path.partition("?")[0]
    reason = outcome.reason if isinstance(outcome, Failed) else parse_refusal(outcome).error.message
    log_failed_attempt(f"{send.request.method} {path}", send.node, reason)
