//! Tests every route of the admin API with `dry_run`, and with unknown fields at every depth.

use holdfast_admin::{DryRun, Route};

use super::*;

fn path_of(route: Route) -> String {
    route.path().replace("{revision}", "1").replace(['{', '}'], "")
}

/// Lists the objects that a schema permits at any depth. Each entry holds a request body that contains the object, the
/// object's JSON pointer and its schema.
fn objects<'d>(schema: &'d Value, all: &'d Value) -> Vec<(Value, String, &'d Value)> {
    if let Some(target) = schema["$ref"].as_str() {
        return objects(all.pointer(&target[1..]).unwrap(), all);
    }
    if let Some(forms) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
        return forms.iter().flat_map(|form| objects(form, all)).collect();
    }
    let fields = || schema["properties"].as_object().into_iter().flatten();
    let tag: Value =
        fields().filter_map(|(name, f)| Some((name, f.get("const")?.clone()))).collect();
    let mut found = Vec::from_iter(fields().next().map(|_| (tag.clone(), String::new(), schema)));
    let entry = schema.get("additionalProperties").map(|value| ("b1", value));
    for (name, field) in fields().map(|(name, field)| (name.as_str(), field)).chain(entry) {
        for (inner, pointer, object) in objects(field, all) {
            let mut body = tag.clone();
            body[name] = inner;
            found.push((body, format!("/{name}{pointer}"), object));
        }
    }
    let items = schema.get("items").into_iter().flat_map(|item| objects(item, all));
    found.extend(
        items.map(|(item, pointer, object)| (json!([item]), format!("/0{pointer}"), object)),
    );
    found
}

#[test]
fn no_route_drops_a_field_unnoticed() {
    if !privileged() {
        return;
    }
    // Create no cluster, so that the requests that pass validation change nothing.
    let machine = Machine::new("fields");
    let daemon = machine.start();
    let (all, mut faults, mut count) = (daemon.try_get("/v1/openapi.json").unwrap(), Vec::new(), 0);
    for &route in Route::ALL {
        let operation = &all["paths"][route.path()][route.method().to_lowercase()];
        let mut expect = |query: &str, body: &Value, name: &str, is_refused: bool| {
            let path = format!("{}?{query}", path_of(route));
            let text = daemon.exchange(None, route.method(), &path, &body.to_string()).unwrap();
            let is_warned = text.contains("\r\nwarning: 299 ");
            let is_right =
                if is_refused { text.starts_with("HTTP/1.1 400") && !is_warned } else { is_warned };
            if !is_right || !text.contains(&format!("{name}`")) {
                faults.push(format!("{route:?} ?{query} {body}"));
            }
            count += 1;
        };
        let mut parameters = operation["parameters"].as_array().into_iter().flatten();
        let has_filters = parameters.any(|p| p["in"] == "query");
        expect("colour=red", &json!({}), "colour", has_filters);
        expect("colour=red&strict=true", &json!({}), "colour", true);
        expect("dry-run=true", &json!({}), "dry-run", true);
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        let no_body = schema.is_null().then(|| (json!({}), String::new(), schema));
        for (body, pointer, object) in objects(schema, &all).into_iter().chain(no_body) {
            let mut send = |query, name: &str, is_refused| {
                let mut body = body.clone();
                body.pointer_mut(&pointer).unwrap()[name] = true.into();
                expect(query, &body, name, is_refused);
            };
            send("", "colour", has_filters || object["additionalProperties"] == false);
            send("strict=true", "colour", true);
            send("", "dryRun", true);
            for (name, field) in object["properties"].as_object().into_iter().flatten() {
                send("", field["x-key"].as_str().unwrap_or(&name.to_uppercase()), true);
                send("", &format!("x{name}"), true);
            }
        }
    }
    assert!(count > 2_000, "the description has only {count} cases");
    assert!(
        faults.is_empty(),
        "{} of {count}: {:#?}",
        faults.len(),
        &faults[..faults.len().min(20)]
    );
}

/// Returns the path and body of a sample request for `route`. The request changes the configuration that
/// [`with_service`] sets up.
fn sample(route: Route, config: &Value) -> (&'static str, Value) {
    let (mut spec, revision) = (config["spec"].clone(), config["revision"].as_u64().unwrap());
    spec["listeners"][0]["port"] = 81.into();
    spec["groups"][0]["backends"][0]["weight"] = 7.into();
    let (group, none) = (&spec["groups"][0], json!({}));
    match route {
        Route::PutConfig => ("/v1/config", json!({ "expected_revision": revision, "spec": spec })),
        Route::Rollback => {
            ("/v1/config/rollback", json!({ "expected_revision": revision, "revision": revision }))
        }
        Route::PutListener => ("/v1/listeners/web", json!({ "spec": spec["listeners"][0] })),
        Route::RemoveListener => ("/v1/listeners/web", none),
        Route::PutGroup => ("/v1/groups/web", json!({ "spec": group })),
        Route::RemoveGroup => ("/v1/groups/spare", none),
        Route::AdjustBackends => {
            ("/v1/groups/web/backends", json!({ "backends": { "b1": { "weight": 7 } } }))
        }
        Route::PutBackend => {
            ("/v1/groups/web/backends/b1", json!({ "spec": group["backends"][0] }))
        }
        Route::RemoveBackend => ("/v1/groups/web/backends/b1", none),
        Route::PutSite => ("/v1/sites/shop", json!({ "spec": site(410) })),
        Route::RemoveSite => ("/v1/sites/shop", none),
        Route::PutService => ("/v1/owners/team/services/new", service("0.0.0.0", "10.78.0.1:80")),
        Route::RemoveService => ("/v1/owners/team/services/app", none),
        _ => panic!("{route:?} honours `dry_run`, and needs a sample"),
    }
}

fn site(status: u16) -> Value {
    json!({ "name": "shop", "addresses": ["203.0.113.99"], "rules": [{ "status": status }] })
}

fn with_service(machine: &Machine) -> Daemon<'_> {
    let (daemon, mut spec) = (machine.start_cluster(), spec("10.78.0.1:80"));
    spec["groups"] = json!([spec["groups"][0], GroupSpec::new("spare")]);
    spec["owners"] = owners("203.0.113.16/28");
    daemon.configure(&spec);
    let (status, response) = daemon.request("PUT", "/v1/sites/shop", &json!({ "spec": site(404) }));
    assert_eq!(status, 200, "{response}");
    let app = service("0.0.0.0", "10.78.0.1:80");
    assert_eq!(daemon.request("PUT", "/v1/owners/team/services/app", &app).0, 200);
    daemon
}

#[test]
fn every_change_honours_or_refuses_dry_run() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("dry");
    let daemon = with_service(&machine);
    let state = || ["/v1/config", "/v1/owners"].map(|path| daemon.try_get(path).unwrap());
    let mut faults = Vec::new();
    for &route in Route::ALL.iter().filter(|route| route.dry_run() != DryRun::ReadOnly) {
        for query in ["", "?dry_run=true"] {
            let (before, other) = (state(), path_of(route));
            let is_honoured = route.dry_run() == DryRun::Honoured;
            let (path, mut body) =
                if is_honoured { sample(route, &before[0]) } else { (&*other, json!({})) };
            if query.is_empty() {
                body["dry_run"] = true.into();
            }
            let (status, response) =
                daemon.request(route.method(), &format!("{path}{query}"), &body);
            let is_reported = if is_honoured {
                response["dry_run"] == true && response["unchanged"] != true
            } else {
                status == 400 && response.to_string().contains("support `dry_run`")
            };
            let log = std::fs::read_to_string(machine.path("log")).unwrap();
            let line = log.lines().rfind(|line| line.contains(" audit: ")).unwrap();
            let logged = format!("{path}\" status={status} dry_run=\"{}\"", route.dry_run().name());
            assert_eq!(state(), before, "{route:?}{query} has made its change");
            if !is_reported || !line.contains(&logged) && route != Route::ReadCapture {
                faults.push(format!("{route:?}{query}: {response}; {line}"));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn response_of_get_can_be_sent_back() {
    if !privileged() {
        return;
    }
    let machine = Machine::new("echo");
    let daemon = with_service(&machine);
    let get = |path| (path, daemon.try_get(path).unwrap());
    let mut whole = get("/v1/config");
    whole.1["expected_revision"] = whole.1["revision"].clone();
    let app = ("/v1/owners/team/services/app", get("/v1/owners/team").1["services"][0].take());
    let items = ["/v1/listeners/web", "/v1/groups/web", "/v1/groups/web/backends/b1"].map(get);
    for (path, body) in items.into_iter().chain([whole, app]) {
        let (status, response) = daemon.request("PUT", path, &body);
        assert_eq!(status, 200, "{path}: {response}");
        let warnings = response["request_warnings"].as_array().unwrap();
        assert!(
            warnings.iter().all(|w| w.as_str().unwrap().starts_with("read-only")),
            "{response}"
        );
    }
}
