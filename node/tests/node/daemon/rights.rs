//! Tests that only an admin can change where a health check sends its password, through any API endpoint.

use super::*;

const CHECKED: &str = "203.0.113.18";
const POOL: &str = "203.0.113.16/28";
const APP: &str = "/v1/owners/team/services/app";

/// A configuration in which the health check of group `db` sends a password to [`CHECKED`]. The check uses the lowest
/// port among the group's listeners.
fn guarded() -> Value {
    let (mut all, mut db) = (spec("10.78.0.1:80"), spec("10.78.0.1:0")["groups"][0].take());
    db["name"] = "db".into();
    db["health"]["check"] = json!({ "type": "redis", "password_file": "db", "address": CHECKED });
    all["groups"].as_array_mut().unwrap().push(db);
    for port in [6_379, 9_000] {
        let mut listener = all["listeners"][0].clone();
        listener["name"] = format!("db{port}").into();
        (listener["port"], listener["group"]) = (port.into(), "db".into());
        all["listeners"].as_array_mut().unwrap().push(listener);
    }
    all
}

#[test]
fn only_an_admin_redirects_a_password() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("rights");
    let daemon = machine.start_cluster();
    let [mut pooled, mut served, mut lips] = [guarded(), guarded(), guarded()];
    pooled["owners"] = owners(POOL);
    served["listeners"][0]["vip"] = CHECKED.into();
    lips["lip_pool"] = json!(["198.51.100.0/29", POOL]);
    let with_pool = daemon.configure(&pooled);
    let [editor, owner] = [("editor", None), ("owner", Some("team"))].map(|(role, owner)| {
        let body =
            json!({ "name": role, "role": role, "owner": owner, "addresses": ["10.78.0.2:1"] });
        daemon.request("POST", "/v1/tokens", &body).1["token"].as_str().unwrap().to_owned()
    });
    let mut faults = Vec::new();
    let mut expect =
        |case: &str, status: u16, token: &str, (method, path): (&str, &str), mut body: Value| {
            if path.starts_with("/v1/config") {
                body["expected_revision"] =
                    daemon.try_get("/v1/config").unwrap()["revision"].take();
            }
            let text = daemon.exchange(Some(token), method, path, &body.to_string()).unwrap();
            if !text.starts_with(&format!("HTTP/1.1 {status}")) {
                faults.push(format!("{case}: {:.200}", text.lines().last().unwrap()));
            }
        };
    let (whole, app) = (("PUT", "/v1/config"), ("PUT", APP));
    let backend = json!({ "spec": spec("10.78.0.1:81")["groups"][0]["backends"][0] });
    let (plain, put_backend) = (guarded(), ("PUT", "/v1/groups/web/backends/b1"));
    for (case, status, base, route, body) in [
        (
            "listener",
            403,
            &plain,
            ("PUT", "/v1/listeners/web"),
            json!({ "spec": served["listeners"][0] }),
        ),
        ("whole", 403, &plain, whole, json!({ "spec": served })),
        ("dry run", 403, &plain, ("POST", "/v1/config/check"), json!({ "spec": pooled })),
        ("VIP pool", 403, &plain, whole, json!({ "spec": pooled })),
        ("LIP pool", 403, &plain, whole, json!({ "spec": lips })),
        (
            "rollback",
            403,
            &plain,
            ("POST", "/v1/config/rollback"),
            json!({ "revision": with_pool }),
        ),
        ("next port", 403, &plain, ("DELETE", "/v1/listeners/db6379"), json!({})),
        ("same port", 200, &plain, ("DELETE", "/v1/listeners/db9000"), json!({})),
        ("backend behind the address", 403, &served, put_backend, backend.clone()),
        ("other backend", 200, &pooled, put_backend, backend),
        ("allocation", 403, &pooled, app, service("0.0.0.0", "10.78.0.1:80")),
        ("service", 403, &pooled, app, service(CHECKED, "10.78.0.1:80")),
        ("other service", 200, &pooled, app, service("203.0.113.20", "10.78.0.1:80")),
    ] {
        daemon.configure(base);
        expect(case, status, &editor, route, body);
    }
    expect("owner's service", 403, &owner, app, service(CHECKED, "10.78.0.1:80"));
    assert_eq!(daemon.request("PUT", APP, &service(CHECKED, "10.78.0.1:80")).0, 200);
    expect("owner's backend", 200, &owner, app, service(CHECKED, "10.78.0.1:81"));
    expect("editor's backend", 403, &editor, app, service(CHECKED, "10.78.0.1:82"));
    let mut redacted = service("203.0.113.20", "10.78.0.1:80");
    expect("departure", 200, &editor, app, redacted.clone());
    redacted["spec"]["groups"][0]["health"]["check"]["send"] = "[redacted]".into();
    expect("redacted service", 422, &editor, app, redacted);

    pooled["groups"][1]["health"]["check"] = json!({ "type": "none" });
    let for_a_while = json!({ "spec": pooled, "key_level": 6, "confirm_within_ms": 600_000 });
    expect("unconfirmed removal", 200, &editor, whole, for_a_while);
    expect("service before the rollback", 403, &editor, app, service(CHECKED, "10.78.0.1:80"));
    assert!(faults.is_empty(), "{faults:#?}");
}
