"""A client that a public generator makes of ``/openapi.json`` works with a real node."""

import importlib
import io
import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def test_a_client_generated_from_openapi_can_use_keys_locks_and_cluster_routes(start, tmp_path, monkeypatch):
    node = start("n1")
    node.put("first", "write")
    (tmp_path / "openapi.json").write_text(json.dumps(node.ask("GET", "/openapi.json").json))
    (tmp_path / "settings.yaml").write_text("post_hooks: []")
    flags = "--path openapi.json --config settings.yaml --meta none --output-path generated --fail-on-warning"
    subprocess.run(
        [sys.executable, "-m", "openapi_python_client", "generate", *flags.split()], cwd=tmp_path, check=True
    )
    monkeypatch.syspath_prepend(tmp_path)
    package, models, types = (importlib.import_module(f"generated{part}") for part in ("", ".models", ".types"))

    def ask(operation, *arguments, **parameters):
        module = importlib.import_module(f"generated.api.{operation}")
        response = module.sync_detailed(*arguments, client=client, **parameters)
        assert response.status_code == 200, response.content
        return response.parsed

    with package.Client(f"http://{node.ready['rest']}", httpx_args={"trust_env": False}) as client:
        revision = ask("keys.put_key", "a/1", body="text").revision
        ask("keys.put_key", "a/2", body=types.File(io.BytesIO(b"\xff")), raw=True)
        ask("keys.put_key", "a/1", body=models.PutBody(val="new"), cas=revision)
        assert ask("keys.renew_key", "a/1", ttl="1h").found
        assert ask("keys.get_key", "a/1", meta=True).created == revision
        assert ask("keys.get_key", "a/2", encoding=models.GetKeyEncoding.BASE64).val == "/w=="
        get = models.CommandBody(cmd="get", key="a/1")
        assert [each.val for each in ask("keys.run_command", body=[get, get])] == ["new", "new"]
        transaction = models.TxnBody(compare=[models.CompareBody(key="a/1", val="new")], then=[get])
        assert ask("keys.run_transaction", body=transaction).succeeded
        page = ask("keys.scan_keys", prefix="a/", limit=1, snapshot=True)
        assert [item.key for item in ask("keys.scan_keys", token=page.next_).items] == ["a/2"]
        assert ask("keys.delete_key", "a/1").found
        assert ask("keys.delete_prefix", prefix="a/").deleted == 1

        token = ask("locks.take_lock", "jobs", id="me", ttl="1h").token
        assert ask("locks.get_lock", "jobs").holder.token == ask("locks.revoke_lock", "jobs").token == token
        assert [each.name for each in ask("locks.list_locks").locks] == ["jobs"]
        assert ask("locks.release_lock", "jobs", id="me").found

        assert ask("node.get_status").leader.id == ask("cluster.get_leader").id == "n1"
        assert ask("cluster.list_nodes").voters == ["n1"]
        assert ask("cluster.configure_shards", body=models.SettingsOrder(groups=1)).version == 0
        assert ask("cluster.get_backup").payload.read()
        assert ask("node.is_ready").status == "ok"
    assert models.GetStatusResponse200.from_dict({"leader": None}).leader is None, "as during an election"
