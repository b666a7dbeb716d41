//! Changes single listeners, groups and backends through different directors of one cluster.

use holdfast_tests::prelude::*;

const PORT: u16 = 9_100;

/// Sends a request to the admin socket. `Value::Null` stands for no body.
fn request(director: &Director, line: &str, body: Value) -> Result<Value> {
    director.request(line, None, body)
}

#[test]
fn items_change_concurrently_through_all_directors() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let directors = &lab.directors;
    let (vip, server) = (lab.spare_vips[0], lab.backends[0].addr);
    directors[0].holdfast("group add g --health none")?;
    // Runs nine commands at the same time, spread evenly over the directors. Returns their exit codes.
    let each = |command: &dyn Fn(u16) -> String| {
        let commands = (0..9).map(command).zip(directors.iter().cycle());
        concurrently(commands, |(line, director)| Ok(director.attempt(&line)?.code))
    };
    assert_eq!(each(&|n| format!("backend add g b{n} {server}:{}", PORT + n))?, [0; 9]);
    let weight = |n| if n == 0 { 7 } else { 0 };
    assert_eq!(each(&|n| format!("backend set g b{n} --weight {}", weight(n)))?, [0; 9]);
    let group = request(&directors[1], "GET /v1/groups/g", Value::Null)?;
    let backends = group["spec"]["backends"].as_array().context("no backends")?;
    assert_eq!(backends.iter().filter_map(|b| b["weight"].as_u64()).sum::<u64>(), 7, "{group}");
    let codes = each(&|n| format!("listener add l{n} --vip {vip} --port {PORT} --group g"))?;
    assert_eq!(codes.iter().filter(|code| **code == 0).count(), 1, "{codes:?}");

    lab.echo(0, PORT)?;
    let stream = lab.exchange(lab.front(PORT))?;
    check_removals(directors)?;
    check_versions(directors)?;
    check_history(directors)?;
    stream.finish()?;
    lab.down()
}

/// Tests the removal of backends. Expects that only `b0` has sessions.
fn check_removals(directors: &[Director]) -> Result<()> {
    let remove =
        |name, body| request(&directors[2], &format!("DELETE /v1/groups/g/backends/{name}"), body);
    eventually("the dry run counts the session", TIMEOUT, || {
        let preview = remove("b0", json!({ "dry_run": true, "force": "preview" }))?;
        ensure!(preview["ended_sessions"]["total"].as_u64() >= Some(1), "{preview}");
        Ok(())
    })?;
    assert_eq!(remove("b0", Value::Null)?["code"], "precondition");
    assert_eq!(remove("b8", json!({ "dry_run": true }))?["ended_sessions"]["total"], 0);
    assert!(remove("b8", Value::Null)?["revision"].is_u64());
    assert_eq!(remove("b8", Value::Null)?["code"], "not-found");
    Ok(())
}

fn check_versions(directors: &[Director]) -> Result<()> {
    let read = request(&directors[0], "GET /v1/groups/g/backends/b1", Value::Null)?;
    let patch = json!({ "backends": { "b2": { "draining": true } } });
    let adjust = |at: usize| request(&directors[at], "PATCH /v1/groups/g/backends", patch.clone());
    assert_eq!((adjust(1)?.get("unchanged"), &adjust(2)?["unchanged"]), (None, &json!(true)));
    let put = |at: usize, key: &str, value: Value| {
        let mut change = json!({ "spec": read["spec"], "expected_version": read["version"] });
        change["spec"][key] = value;
        request(&directors[at], "PUT /v1/groups/g/backends/b1", change)
    };
    assert_eq!(put(0, "name", json!("b2"))?["code"], "bad-request");
    let redacted = put(0, "server_id", json!("[redacted]"))?;
    assert!(redacted.to_string().contains("hides secrets"), "{redacted}");
    assert!(put(1, "priority", json!(1))?["revision"].is_u64());
    assert_eq!(put(2, "priority", json!(2))?["code"], "revision-conflict");
    Ok(())
}

fn check_history(directors: &[Director]) -> Result<()> {
    let history = request(&directors[1], "GET /v1/config/history", Value::Null)?;
    assert_eq!(history["revisions"][0]["message"], "changed backend g/b1 (priority)");
    assert_eq!(history["revisions"][1]["message"], "changed backend g/b2 (drain)");
    directors[1].holdfast("config rollback --yes")?;
    let restored = request(&directors[0], "GET /v1/groups/g/backends/b1", Value::Null)?;
    assert_eq!((&restored["spec"]["name"], restored["spec"].get("priority")), (&json!("b1"), None));
    Ok(())
}

#[test]
fn change_that_stops_a_service_needs_force() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let d1 = &lab.directors[0];
    let closed = PORT + 9;
    d1.holdfast(&format!("group add g --health tcp --health-port {closed}"))?;
    for n in 0..3 {
        d1.holdfast(&format!("backend add g b{n} {}", lab.echo(0, PORT + n)?))?;
    }
    d1.holdfast("group add empty")?;
    d1.holdfast(&format!("listener add l --vip {} --port {PORT} --group g", lab.spare_vips[0]))?;
    d1.holdfast(&format!("group set g --health-port {PORT}"))?;
    cluster.wait_until_applied(&[])?;

    let wrong_check = format!("group set g --health-port {closed}");
    for line in [&wrong_check, "config rollback --yes", "config rollback --dry-run"] {
        d1.attempt(line)?.expect(6, "listener l would have no serving backend in group g; g/b0")?;
    }
    d1.attempt("listener set l --group empty")?.expect(6, "in group empty")?;

    // Each director takes another backend out of service at the same time. The last change must see the others.
    let lines = ["backend drain g b0", "backend set g b1 --weight 0", "backend remove g b2"];
    let attempt = |(line, director): (&str, &Director)| Ok(director.attempt(line)?.code);
    let codes = concurrently(lines.into_iter().zip(&lab.directors), attempt)?;
    ensure!(codes.iter().sum::<i32>() == 6, "{codes:?}");
    let refused = lines[codes.iter().position(|code| *code == 6).context("no refusal")?];
    d1.attempt(&format!("{refused} --keep-serving"))?.expect(6, "--force REASON")?;
    d1.holdfast(&format!("{refused} --force test"))?;
    d1.holdfast("config rollback --yes")?;
    cluster.wait_until_applied(&[])?;
    d1.holdfast("listener remove l")?;

    cluster.kill("d3")?;
    until("d3 is down", TIMEOUT, || Ok(!d1.node("d3")?.up))?;
    eventually("the drain is refused", TIMEOUT, || {
        let drain = d1.attempt("node drain d2 --no-wait")?;
        ensure!(drain.code != 0, "d2 is draining");
        drain.expect(6, "switching d2 off would leave no majority").map(drop)
    })?;
    d1.holdfast("node drain d2 --no-wait --force test")?;
    drop(cluster);
    lab.down()
}
