"""A small program for Maelstrom's ``lin-kv``: the first node keeps all data, and the others pass requests on to it.

That is linearizable. With the argument ``stale`` the others answer a read with the last write that they passed on.
"""

import json
import sys


def answer(data, body):
    """Only integers are taken, as by a program in a language with types."""
    assert all(type(body[name]) is int and 0 <= body[name] < 2**31 for name in body.keys() - {"type"}), body
    kind, key = body["type"], body["key"]
    if kind != "write" and key not in data:
        return {"type": "error", "code": 20}
    if kind == "read":
        return {"type": "read_ok", "value": data[key]}
    if kind == "cas" and data[key] != body["from"]:
        return {"type": "error", "code": 22}
    data[key] = body["value" if kind == "write" else "to"]
    return {"type": f"{kind}_ok"}


def main():
    data, me, first = {}, None, None
    for line in sys.stdin:
        message = json.loads(line)
        body = message["body"]
        if body["type"] == "init":
            me, first, reply = body["node_id"], body["node_ids"][0], {"type": "init_ok"}
        elif me == first or (sys.argv[1:] == ["stale"] and body["type"] == "read"):
            reply = answer(data, body)
        else:
            answer(data, body)
            print(json.dumps({**message, "dest": first}), flush=True)
            continue
        reply["in_reply_to"] = body["msg_id"]
        print(json.dumps({"src": me, "dest": message["src"], "body": reply}), flush=True)


if __name__ == "__main__":
    main()
