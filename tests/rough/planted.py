"""Plants errors in a node's process. A function of ``PLACES`` fails once when a test has made a file of its name."""

import pkgutil
from pathlib import Path
from typing import Any

import dkv
from dkv.kv.state_machine import KeyValue

PLACES = {
    "aiohttp.web:RequestHandler.start": "rest",
    "aiohttp.web:RequestHandler.data_received": "rest",
    "dkv.api.server:AiohttpResponse.prepare": "rest",
    "dkv.api.routing:Routes.find": "rest",
    "dkv.api.fault_port:FaultPort._answer": "fault_port",
    "dkv.net.handshake:Acceptor.feed": "raft",
    "dkv.gossip.kernel:Kernel.receive_stream": "gossip",
    "dkv.gossip.rpc.session:RpcSession.receive": "gossip_rpc",
    "dkv.gossip.rpc.session:RpcSession.data_to_send": "gossip_rpc",
}
"""Function → the port whose callers reach it."""
if dkv.FORM != "compiled":
    PLACES |= {
        "dkv.api.lane.heads:Heads.read": "rest",
        "dkv.api.lane.protocol:Lane.ended": "rest",  # Raft's turn calls it.
        "dkv.api.lane.protocol:Lane.send": "rest",
        "dkv.runtime.tls:TlsLayer._handshake": "rest",
        "dkv.runtime.tls:TlsLayer.decrypt": "rest",
    }
RETRIED = () if dkv.FORM == "compiled" else ("dkv.api.routes.kv:KeyValueRoutes.queue_of",)
"""After any other error here, the lane serves the request alone."""
OF_THE_STATE = "state"
"""The file's text for an assertion that fails in the state machine, beneath the function."""


def plant(directory: str) -> None:
    for place in (*PLACES, *RETRIED):
        owner, _, name = place.rpartition(".")
        _plant(pkgutil.resolve_name(owner), name, Path(directory, place))


def _plant(owner: type, name: str, trigger: Path) -> None:
    original = getattr(owner, name)

    def failing(*arguments: Any, **keywords: Any) -> Any:
        if not trigger.exists():
            return original(*arguments, **keywords)
        if trigger.read_text() == OF_THE_STATE:
            KeyValue().apply(0, b"")
        trigger.unlink()
        raise AssertionError(f"planted in {trigger.name}")

    setattr(owner, name, failing)
