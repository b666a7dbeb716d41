//! Tests that bad input to a running cluster causes a clear error, changes nothing, and leaves the daemons running.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Background, CommandOutput, Director, Lab, binary, eventually, run};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(20);
const REFUSED_BY_PRECONDITION: i32 = 6;

/// Summarises the state that bad input must not change: the configuration revision, the members, and the daemons'
/// process IDs.
fn fingerprint(lab: &Lab) -> Result<String> {
    let directors = lab.directors()?;
    let status = lab.query(&directors[0], &["status"])?;
    let names: Vec<&Value> = status["cluster"]["nodes"]
        .as_array()
        .context("the status has no nodes")?
        .iter()
        .map(|n| &n["name"])
        .collect();
    let pids: Vec<u32> = directors.iter().map(|d| d.daemon).collect();
    ensure!(pids.iter().all(|pid| fs::exists(format!("/proc/{pid}")).unwrap_or(false)), "{pids:?}");
    Ok(format!("{} {names:?} {pids:?}", status["cluster"]["revision"]))
}

/// Checks that `attempt` fails, prints every expected fragment of text, and changes nothing. Returns the exit code.
fn expect_refusal(
    lab: &Lab,
    case: &str,
    expected_texts: &[&str],
    attempt: impl FnOnce() -> Result<CommandOutput>,
) -> Result<i32> {
    let before = fingerprint(lab)?;
    let finished = attempt().with_context(|| case.to_owned())?;
    let output = format!("{}{}", finished.stdout, finished.stderr);
    ensure!(finished.code != 0, "{case}: the input was accepted\n{output}");
    for word in expected_texts {
        ensure!(output.contains(word), "{case}: the error does not contain `{word}`:\n{output}");
    }
    ensure!(
        fingerprint(lab)? == before,
        "{case}: the revision, the members or the daemons changed"
    );
    Ok(finished.code)
}

fn apply(lab: &Lab, director: &Director, text: &str) -> Result<CommandOutput> {
    let file = lab.dir().join("cluster.toml");
    fs::write(&file, text)?;
    lab.holdfast(
        director,
        &["apply", "--yes", "-f", file.to_str().context("the path is not UTF-8")?],
    )
}

/// Returns the cluster's current configuration with `tail` appended. If `pool` is given, it replaces the pool of
/// addresses from which LIPs are assigned.
fn extended_config(director: &Director, pool: Option<&str>, tail: &str) -> Result<String> {
    let shown = run(
        Command::new(binary("holdfast")).args([
            "--socket",
            &director.admin_socket,
            "config",
            "show",
        ]),
        TIMEOUT,
    )?
    .ok()?;
    let text = match pool {
        None => shown,
        Some(pool) => shown
            .lines()
            .map(|line| {
                if line.starts_with("lip-pool") {
                    format!("lip-pool = [{pool}]")
                } else {
                    line.into()
                }
            })
            .collect::<Vec<String>>()
            .join("\n"),
    };
    Ok(format!("{text}\n{tail}\n"))
}

fn listener(vip: &str, extra: &str) -> String {
    format!(
        "[[listener]]\nname = \"extra\"\nvip = \"{vip}\"\nport = 9\nprotocol = \"tcp\"\ngroup = \"extra\"\n{extra}\n[[group]]\nname = \"extra\"\n"
    )
}

#[test]
fn invalid_configurations_are_refused() -> Result<()> {
    let lab = Lab::up(2, 1, 1)?;
    let directors = lab.directors()?;
    let first = &directors[0];
    let vip = lab.text("/spare_vips/0")?;
    let lip = lab.query(first, &["status"])?["cluster"]["nodes"][0]["lips"][0]
        .as_str()
        .context("the director has no LIP")?
        .to_owned();
    let director_ip = directors[1]
        .metrics
        .trim_start_matches("http://")
        .split(':')
        .next()
        .context("the metrics URL has no host")?
        .to_owned();
    let subnet = format!(
        "\"{}.0/24\"",
        director_ip.rsplit_once('.').context("the director's address is not IPv4")?.0
    );

    expect_refusal(&lab, "broken TOML", &["cluster.toml:1"], || {
        apply(&lab, first, "kind = \"cluster")
    })?;
    let unknown = extended_config(first, None, &listener(&vip, "replicate-aftr = \"3s\""))?;
    expect_refusal(&lab, "unknown key", &["replicate-aftr", "replicate-after"], || {
        apply(&lab, first, &unknown)
    })?;
    let overlap = extended_config(first, None, &listener(&lip, ""))?;
    expect_refusal(&lab, "VIP overlaps a LIP", &[&lip, "LIP"], || apply(&lab, first, &overlap))?;
    let connected = extended_config(first, Some(&subnet), "")?;
    let prefix = subnet.trim_matches('"').to_owned();
    expect_refusal(
        &lab,
        "LIP in a connected subnet",
        &["connected", &directors[1].id, &prefix],
        || apply(&lab, first, &connected),
    )?;
    // Try backends that do not suit the listener's mode: a backend outside the directors' subnet, a backend on another
    // port, and a backend of the other address family.
    for (mode, backend, expected_texts) in [
        ("dsr-l2", "192.0.2.77:9", ["not in a subnet of director", "dsr-tunnel"]),
        ("dsr-tunnel", "192.0.2.77:10", ["does not change the port 9", "192.0.2.77:10"]),
        ("dnat", "[2001:db8::77]:9", ["of the other family", "full-nat"]),
    ] {
        let listener = listener(&vip, &format!("mode = \"{mode}\""));
        let backend = format!("[[group.backend]]\nname = \"far\"\naddress = \"{backend}\"\n");
        let text = extended_config(first, None, &format!("{listener}{backend}"))?;
        expect_refusal(&lab, mode, &expected_texts, || apply(&lab, first, &text))?;
    }
    // Add a route to the backend whose MTU is too small for a client's packet plus the tunnel header.
    let narrow = "ip route add 192.0.2.77 $(ip route show default | cut -d ' ' -f 2-5) mtu 590";
    run(lab.command_in(&first.netns, "sh").args(["-c", narrow]), TIMEOUT)?.ok()?;
    let tunnel_listener = listener(&vip, "mode = \"dsr-tunnel\"");
    let backend = "[[group.backend]]\nname = \"far\"\naddress = \"192.0.2.77:9\"\n";
    let text = extended_config(first, None, &format!("{tunnel_listener}{backend}"))?;
    let expected_texts = ["has MTU 590", "leaves 570", "raise the MTU"];
    eventually("the director detects the route's MTU", TIMEOUT, || {
        let file = lab.dir().join("narrow.toml");
        fs::write(&file, &text)?;
        let file = file.to_str().context("the path is not UTF-8")?;
        let dry_run = lab.holdfast(first, &["apply", "--dry-run", "-f", file])?;
        ensure!(dry_run.stderr.contains(expected_texts[0]), "{dry_run:?}");
        Ok(())
    })?;
    expect_refusal(&lab, "a tunnel that does not fit", &expected_texts, || {
        apply(&lab, first, &text)
    })?;
    for (key, value, remedy) in [
        ("toa", "true", "client-address"),
        ("proxy-protocol", "\"v2\"", "client-address"),
        ("scheduler", "\"fastest\"", "maglev"),
    ] {
        let text = extended_config(first, None, &listener(&vip, &format!("{key} = {value}")))?;
        expect_refusal(&lab, key, &[key, remedy], || apply(&lab, first, &text))?;
    }
    lab.down()
}

/// Runs a second daemon in a director's namespace and returns its exit code and output.
fn daemon(lab: &Lab, director: &Director, text: &str, extra: &[&str]) -> Result<CommandOutput> {
    let file = lab.dir().join("node.toml");
    fs::write(&file, text)?;
    let mut command = lab.command_in(&director.netns, binary("holdfastd"));
    run(command.arg("--config").arg(&file).args(extra), TIMEOUT)
}

fn node_file(lab: &Lab, id: &str, director: &Director) -> Result<String> {
    let host = director
        .metrics
        .trim_start_matches("http://")
        .split(':')
        .next()
        .unwrap_or_default()
        .to_owned();
    let interface = lab.interface(&director.netns)?;
    Ok(format!(
        "kind = \"node\"\nid = \"{id}\"\npeer-address = \"{host}:7999\"\ninterface = \"{interface}\"\n\
         data-dir = \"{0}/data\"\nadmin-socket = \"{0}/admin.sock\"\n",
        lab.dir().display()
    ))
}

#[test]
fn invalid_joins_and_removals_are_refused() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let directors = lab.directors()?;
    let (first, last) = (&directors[0], &directors[2]);

    let config = node_file(&lab, "d9", last)?;
    expect_refusal(&lab, "unknown key in a node file", &["interfce", "interface"], || {
        daemon(&lab, last, &config.replace("interface", "interfce"), &[])
    })?;
    expect_refusal(&lab, "a malformed token", &["token"], || {
        daemon(&lab, last, &config, &["--join", "hfj1-nonsense"])
    })?;

    let added = lab.query(first, &["node", "add", "d9", "--expires", "1s"])?;
    let expired = added["token"].as_str().context("the response has no token")?.to_owned();
    let issued = Instant::now();
    eventually("the token expires", TIMEOUT, || {
        ensure!(issued.elapsed() > Duration::from_millis(2_100), "the token is still valid");
        Ok(())
    })?;
    expect_refusal(&lab, "an expired token", &["token", "expired"], || {
        daemon(&lab, last, &config, &["--join", &expired])
    })?;

    expect_refusal(&lab, "two directors with one id", &[&directors[1].id], || {
        lab.holdfast(first, &["node", "add", &directors[1].id])
    })?;

    // Drain the second director, so that traffic cannot be the reason for refusing its removal. Then kill the third
    // director. Only two of three voters are then alive, so the cluster would lose its quorum without the second.
    let second = &directors[1];
    lab.holdfast(first, &["node", "drain", &second.id])?.ok()?;
    eventually("the director is drained", TIMEOUT, || {
        let status = lab.query(first, &["status"])?;
        let nodes =
            status["cluster"]["nodes"].as_array().context("the status has no nodes")?.clone();
        let drained = |n: &Value| n["name"] == *second.id && n["state"] == "drained";
        ensure!(nodes.iter().any(drained), "{nodes:?}");
        Ok(())
    })?;
    run(Command::new("kill").args(["-KILL", &last.daemon.to_string()]), TIMEOUT)?.ok()?;
    eventually("the killed director is down", TIMEOUT, || {
        let status = lab.query(first, &["status"])?;
        let nodes =
            status["cluster"]["nodes"].as_array().context("the status has no nodes")?.clone();
        ensure!(nodes.iter().any(|n| n["name"] == *last.id && n["up"] == false), "{nodes:?}");
        Ok(())
    })?;
    let members = || -> Result<Value> {
        let status = lab.query(first, &["status"])?;
        let nodes =
            status["cluster"]["nodes"].as_array().context("the status has no nodes")?.clone();
        let known = nodes.iter().map(|n| format!("{} {}", n["name"], n["state"])).collect();
        Ok(Value::Array(vec![status["cluster"]["revision"].clone(), known]))
    };
    let before = members()?;
    let refusal = lab.holdfast(first, &["node", "remove", &second.id])?;
    let output = format!("{}{}", refusal.stdout, refusal.stderr);
    assert_eq!(refusal.code, REFUSED_BY_PRECONDITION, "{output}");
    for word in ["there is no quorum", &format!("down: {}", last.id), "after the removal: 1"] {
        ensure!(output.contains(word), "the refusal does not contain `{word}`: {output}");
    }
    assert_eq!(members()?, before, "the refused removal changed the revision or the members");
    lab.down()
}

#[test]
fn last_director_cannot_be_drained_or_removed() -> Result<()> {
    let lab = Lab::up(1, 1, 1)?;
    let directors = lab.directors()?;
    let only = &directors[0];
    let code = expect_refusal(&lab, "draining the last director", &["last", &only.id], || {
        lab.holdfast(only, &["node", "drain", &only.id])
    })?;
    assert_eq!(code, REFUSED_BY_PRECONDITION);
    let code = expect_refusal(&lab, "removing the last director", &[&only.id], || {
        lab.holdfast(only, &["node", "remove", &only.id])
    })?;
    assert_eq!(code, REFUSED_BY_PRECONDITION);
    lab.down()
}

#[test]
fn used_join_token_is_refused() -> Result<()> {
    let lab = Lab::up(2, 1, 1)?;
    let directors = lab.directors()?;
    let (first, second) = (&directors[0], &directors[1]);
    let token = lab.query(first, &["node", "add", "d9"])?["token"]
        .as_str()
        .context("the response has no token")?
        .to_owned();
    let file = lab.dir().join("node.toml");
    fs::write(&file, node_file(&lab, "d9", second)?)?;
    // The director that already runs in this namespace occupies the data interface, so the new member gets no traffic.
    // Joining still uses up the token.
    let mut command = lab.command_in(&second.netns, binary("holdfastd"));
    let newcomer = Background::start(command.arg("--config").arg(&file).args(["--join", &token]))?;
    eventually("d9 is a member", TIMEOUT, || {
        let status = lab.query(first, &["status"])?;
        let nodes =
            status["cluster"]["nodes"].as_array().context("the status has no nodes")?.clone();
        ensure!(nodes.iter().any(|n| n["name"] == "d9"), "{nodes:?}");
        Ok(())
    })?;
    drop(newcomer);
    fs::remove_dir_all(lab.dir().join("data"))?;
    let again = daemon(&lab, second, &node_file(&lab, "d9", second)?, &["--join", &token])?;
    ensure!(again.code != 0, "a used token was accepted again");
    let output = format!("{}{}", again.stdout, again.stderr);
    ensure!(output.contains("token"), "{output}");
    lab.down()
}
