"""Checks a lab's admin API against docs/openapi.json. tests/e2e/openapi.rs starts this script.

Usage: HOLDFAST_TOKEN=TOKEN REQUESTS_CA_BUNDLE=FILE check.py URL LAB_FILE
"""

import base64
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import jsonschema_rs
import schemathesis
from schemathesis.specs.openapi import checks

HERE = Path(__file__).parent
URL, LAB = sys.argv[1], json.loads(Path(sys.argv[2]).read_text())
ADMIN = os.environ["HOLDFAST_TOKEN"]
DESCRIPTION = HERE.parents[1] / "docs/openapi.json"
CONFORMANCE = [checks.status_code_conformance, checks.content_type_conformance, checks.response_schema_conformance]

# These operations would destroy the lab or its token, or cannot succeed in a working cluster.
ONLY_REFUSED = {"init", "recover", "removeNode", "restore", "rotateCa", "takeOver"}
# Generated requests could remove what the test needs, and each backup derives a key.
NOT_FUZZED = ONLY_REFUSED | {"backup", "drainNode", "removeProxy", "removeToken"}


def bearer(token):
    return {"Authorization": f"Bearer {token}"} if token else {}


schema = schemathesis.openapi.from_path(DESCRIPTION)
schema.validate()
OPERATIONS = {op["operationId"]: op for path in schema.raw_schema["paths"].values() for op in path.values()}
succeeded: set[str] = set()


def call(operation_id, body=None, *, query=None, token=ADMIN, status=None, **path):
    """Sends a request, and validates the response. A request that must succeed is validated too."""
    operation = schema.find_operation_by_id(operation_id)
    content = {} if body is None else {"body": body, "media_type": "application/json"}
    case = operation.Case(path_parameters=path, query=query, **content)
    response = case.call_and_validate(base_url=URL, headers=bearer(token), checks=CONFORMANCE)
    is_expected = response.status_code == status if status else response.status_code < 300
    assert is_expected, f"{operation_id} {path}: {response.status_code} {response.text}"
    if not status:
        succeeded.add(operation_id)
        if body is not None:
            body_schema = OPERATIONS[operation_id]["requestBody"]["content"]["application/json"]["schema"]
            jsonschema_rs.validate(body_schema | {"components": schema.raw_schema["components"]}, body)
    return response.text if operation_id == "metrics" else response.json()


def wait_until(what, condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, f"timed out before {what}"
        time.sleep(0.1)


def blob(path):
    return base64.b64encode(Path(path).read_bytes()).decode()


def read_configuration(token):
    for name in ["openApi", "identity", "status", "allStatuses", "traffic", "metrics", "machines", "discovery", "config",
                 "history", "countSessions", "certificates", "proxies", "recoveryPlan", "listeners", "groups", "events"]:
        call(name, token=token)
    call("revision", revision=call("config")["revision"], token=token)
    for name in ["stream", "site"]:
        call("listener", name=name, token=token)
        call("group", group=name, token=token)
        call("backends", group=name, token=token)
        call("backend", group=name, name="b1", token=token)


def inspect_sessions():
    vip = LAB["spare_vips"][0]
    client = call("persistence", query={"table": "stream"})["entries"][0]["client"].split("/")[0]
    assert call("sessions", query={"vip": f"{vip}:9000", "state": "established"})["sessions"]
    assert call("explain", query={"client": client, "vip": f"{vip}:9000"})["connections"]
    for source, port in [(f"{client}:1", 443), ("192.0.2.1", 9000), (client, 1)]:
        call("explain", query={"client": source, "vip": f"{vip}:{port}", "protocol": "tcp"})
    for path in ["/", "/old"]:
        call("explainRequest", {"url": f"https://{vip}{path}", "headers": [["Accept", "*/*"]], "client": client})
    capture = call("startCapture", {"spec": {"filter": "listener site", "snap_length": 128, "duration_ms": 60_000}})
    subprocess.run(["curl", "-sSf", "--cacert", LAB["certificate"]["ca"], f"https://{vip}/"], check=True, capture_output=True)
    reads = [{"id": capture["id"], "director": name, "step": "finish"} for name in capture["directors"]]
    assert [packet for read in reads for packet in call("readCapture", read)["packets"]]
    assert call("removeListener", {"dry_run": True, "force": "test"}, name="stream")["ended_sessions"]["total"]
    call("clearPersistence")


def change_service(listener, group):
    document = call("config")
    owner = {"name": "shop", "vip_pool": ["192.0.2.16/28"], "max_listeners": 9, "drain_deadline_ms": 0,
             "backend_subnets": ["0.0.0.0/0"]}
    call("putConfig", {"expected_revision": document["revision"], "spec": document["spec"] | {"owners": [owner]}})
    spec = {"listeners": [listener | {"vip": "192.0.2.17"}], "groups": [group | {"discovery": []}]}
    call("putService", {"spec": spec}, owner="shop", name="web")
    call("putService", {"spec": spec, "expected_generation": 0}, owner="shop", name="web", status=409)
    assert call("owners")["owners"] == [call("owner", owner="shop")]
    call("removeService", owner="shop", name="web")


def change_items():
    group = call("group", group="site")["spec"] | {"name": "copy"}
    listener = call("listener", name="stream")["spec"] | {"name": "copy", "group": "copy", "port": 7, "ports": None}
    backend = {"name": "b2", "address": "192.0.2.1:80", "weight": 1, "draining": False}
    call("putGroup", {"spec": group, "expected_version": ""}, group="copy")
    call("putGroup", {"spec": group | {"backends": []}, "expected_version": ""}, group="copy", status=409)
    call("putListener", {"spec": listener}, name="copy")
    call("putBackend", {"spec": backend, "note": {"message": "test"}}, group="copy", name="b2")
    call("putBackend", {"spec": backend | {"weight": 1001}}, group="copy", name="b2", status=422)
    call("adjustBackends", {"backends": {"b2": {"draining": True, "drain_deadline_ms": 1000}}}, group="copy")
    change_service(listener, group)
    call("removeBackend", group="copy", name="b2")
    call("removeListener", name="copy")
    call("removeGroup", group="copy")
    call("group", group="copy", status=404)


def change_configuration():
    document = call("config")
    document["spec"]["groups"][0]["backends"][0]["weight"] += 1
    change = {"expected_revision": document["revision"], "spec": document["spec"], "confirm_within_ms": 600_000}
    call("checkConfig", change)
    call("compareConfig", {"spec": document["spec"]})
    call("checkBackend", group="site", name="b1")
    revision = call("putConfig", change)["revision"]
    wait_until("the change is pending", lambda: "pending" in call("status")["cluster"] and "pending" in call("history"))
    call("confirm", {"revision": revision})
    call("rollback", {"revision": document["revision"], "expected_revision": revision})
    call("history")


def change_certificates():
    files = LAB["certificate"]
    call("addCertificate", {"name": "ca", "type": "ca", "certificates": blob(files["ca"])})
    acme = {"type": "acme", "hosts": ["lab.test"], "agree_terms": True, "directory": "https://192.0.2.1/directory"}
    call("addCertificate", acme | {"name": "acme"})
    for operation in ["checkCertificate", "replaceCertificate"]:
        call(operation, {"type": "uploaded", "chain": blob(files["chain"]), "key": blob(files["key"])}, name="lab")
    wait_until("the certificates are listed", lambda: len(call("certificates")["certificates"]) == 3)
    for name in ["ca", "acme"]:
        call("removeCertificate", name=name)


def change_machines():
    call("addNode", {"name": "d9", "expires_in_s": 60})
    call("addProxy", {"name": "p9", "expires_in_s": 60})
    call("proxies")
    call("removeProxy", {}, name="p9")
    call("drainProxy", {"deadline_ms": 1000}, name="d2")
    call("proxy", name="d2")
    call("undrainProxy", name="d2")
    call("drainNode", {"force": "test", "deadline_ms": 1000}, name="d2")
    wait_until("d2 is drained", lambda: call("status") and call("nodeDrain", name="d2")["state"] == "drained")
    call("undrainNode", name="d2")
    call("holdFormat", {"hold": False})
    call("certifyBackend", {"name": "b1"})
    call("backup", {"passphrase": "long enough"})


def refuse(viewer):
    """Sends requests that must be refused, and that have no effect."""
    for name, operation in OPERATIONS.items():
        path = {p["name"]: "1" for p in operation.get("parameters", []) if p.get("in") == "path"}
        for token in [None, "wrong"]:
            call(name, token=token, status=401, **path)
        if operation["x-role"] != "viewer":
            call(name, token=viewer, status=403, **path)
        if "requestBody" in operation:
            call(name, "not an object", status=400, **path)
    call("init", {"shards": 1}, status=412)


def fuzz():
    names = [check.__name__ for check in CONFORMANCE] + ["not_a_server_error", "ignored_auth"]
    command: list[str | Path] = [Path(sys.executable).with_name("schemathesis")]
    command += ["--config-file", HERE / "schemathesis.toml", "run"]
    command += [DESCRIPTION, "--url", URL, "--checks", ",".join(names), "--phases", "coverage,fuzzing", "--no-color"]
    command += ["--tls-verify", os.environ["REQUESTS_CA_BUNDLE"]]
    command += [f"--exclude-operation-id={name}" for name in NOT_FUZZED]
    subprocess.run(command, check=True, env=os.environ | {"SCHEMATHESIS_HOOKS": str(HERE / "hooks.py")})


# An exception also ends the process of schemathesis.
signal.signal(signal.SIGTERM, lambda *_: sys.exit("timed out"))
viewer = call("addToken", {"name": "viewer", "role": "viewer", "expires_in_s": 3600})["token"]
for token in [ADMIN, viewer]:
    read_configuration(token)
inspect_sessions()
change_items()
change_configuration()
change_certificates()
change_machines()
refuse(viewer)
call("tokens")
call("removeToken", name="viewer")
assert succeeded == OPERATIONS.keys() - ONLY_REFUSED, f"not called: {OPERATIONS.keys() - ONLY_REFUSED - succeeded}"
fuzz()
assert call("openApi") == json.loads(DESCRIPTION.read_text()), "the daemon serves another description"
