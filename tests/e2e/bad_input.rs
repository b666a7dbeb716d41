//! Tests that bad input to a running cluster causes a clear error, changes nothing, and leaves the daemons running.
//!
//! Invariant: An operation that would break the quorum, stop the last serving director or end live sessions is refused
//! unless forced. The refusal shows the calculation behind it. Also checked by `last_serving_director_cannot_drain`,
//! `removal_needs_a_live_majority_of_old_voters` and `sole_voter_is_removed_only_after_its_vote_moves`.

use std::fs;
use std::net::IpAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use holdfast_chaos::DATA_INTERFACE;
use holdfast_schema::cluster::MemberState;
use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(20);
const REFUSED_BY_PRECONDITION: i32 = 6;

/// Summarises the state that bad input must not change: the configuration revision, the members, and which daemons
/// run.
fn fingerprint(lab: &Lab) -> Result<String> {
    let status = lab.directors[0].cluster()?;
    let members = Vec::from_iter(status.nodes.iter().map(|node| (&node.name, node.state)));
    let exited = Vec::from_iter(lab.directors.iter().map(|d| holdfast_chaos::has_exited(d.daemon)));
    Ok(format!("{} {members:?} {exited:?}", status.revision))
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
    ensure!(finished.code != 0, "{case}: the input was accepted\n{}", finished.text());
    ensure_contains(finished.text(), expected_texts).with_context(|| case.to_owned())?;
    ensure!(fingerprint(lab)? == before, "{case}: the cluster has changed");
    Ok(finished.code)
}

fn listener(vip: IpAddr, extra: &str) -> String {
    format!(
        "[[listener]]\nname = \"extra\"\nvip = \"{vip}\"\nport = 9\nprotocol = \"tcp\"\ngroup = \"extra\"\n{extra}\n[[group]]\nname = \"extra\"\n"
    )
}

#[test]
fn bad_input_changes_nothing() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    // Create the token first, so that it expires during the other checks. Wait over 2 s, because the cluster counts the
    // token's lifetime in whole seconds.
    let token = lab.directors[0].token("node add d9 --expires 1s")?;
    let expiry = Instant::now() + Duration::from_millis(2_100);
    invalid_configurations_are_refused(&lab)?;
    until("the token expires", TIMEOUT, || Ok(Instant::now() > expiry))?;
    invalid_joins_and_removals_are_refused(&lab, &token)?;
    lab.down()
}

fn invalid_configurations_are_refused(lab: &Lab) -> Result<()> {
    let (first, vip) = (&lab.directors[0], lab.spare_vips[0]);
    let (base, lip) = (first.text("config show")?, first.node("d1")?.lips.remove(0));
    let apply = |option: &str, text: &str| {
        first.attempt(&format!("apply {option} -f {}", lab.write("cluster.toml", text)?))
    };
    let refuse = |case, text: &str, expected: &[&str]| {
        expect_refusal(lab, case, expected, || apply("--yes", text))
    };
    let with_keys = |keys: &str| base.clone() + &listener(vip, keys);
    let with_backend = |mode: &str, backend: &str| {
        with_keys(&format!("mode = '{mode}'"))
            + &format!("backend = [{{ name = 'far', address = '{backend}' }}]")
    };

    refuse("broken TOML", "kind = \"cluster", &["cluster.toml:1"])?;
    refuse("VIP overlaps a LIP", &(base.clone() + &listener(lip.parse()?, "")), &[&lip, "LIP"])?;
    let connected = base.replace(&lab.lip_pools[0], "10.71.2.0/24");
    refuse("LIP in a connected subnet", &connected, &["connected", "d2", "10.71.2.0/24"])?;
    // Try backends that do not suit the listener's mode: a backend outside the directors' subnet, a backend on another
    // port, and a backend of the other address family.
    for (mode, backend, expected_texts) in [
        ("dsr-l2", "192.0.2.77:9", ["not in a subnet of director", "dsr-tunnel"]),
        ("dsr-tunnel", "192.0.2.77:10", ["does not change the port 9", "192.0.2.77:10"]),
        ("dnat", "[2001:db8::77]:9", ["of the other family", "full-nat"]),
    ] {
        refuse(mode, &with_backend(mode, backend), &expected_texts)?;
    }
    // Add a route to the backend whose MTU is too small for a client's packet plus the tunnel header.
    let narrow = "ip route add 192.0.2.77 $(ip route show default | cut -d ' ' -f 2-5) mtu 590";
    run_in(&first.netns, narrow)?;
    let text = with_backend("dsr-tunnel", "192.0.2.77:9");
    wait_for_text(&["has MTU 590"], TIMEOUT, || Ok(apply("--dry-run", &text)?.stderr))?;
    refuse("a tunnel that does not fit", &text, &["has MTU 590", "leaves 570", "raise the MTU"])?;

    for (key, value, remedy) in [
        ("replicate-aftr", "\"3s\"", "replicate-after"),
        ("toa", "true", "client-address"),
        ("proxy-protocol", "\"v2\"", "client-address"),
        ("scheduler", "\"fastest\"", "maglev"),
    ] {
        refuse(key, &with_keys(&format!("{key} = {value}")), &[key, remedy])?;
    }
    Ok(())
}

/// Builds the command of a second daemon, `d9`, in the namespace of `d2`. `key` is the spelling to use for the node
/// file's `interface` key, so that a test can pass a misspelling.
fn daemon(lab: &Lab, key: &str, options: &str) -> Result<Command> {
    let (host, dir) = (&lab.directors[1], lab.dir().display());
    let text = format!(
        "kind = 'node'\nid = 'd9'\npeer-address = '{}:7999'\n{key} = '{DATA_INTERFACE}'\n\
         data-dir = '{dir}/data'\nadmin-socket = '{dir}/admin.sock'\n",
        host.addr
    );
    let mut command = command_in(&host.netns, binary("holdfastd"));
    command.arg("--config").arg(lab.write("node.toml", text)?).args(words(options));
    Ok(command)
}

fn invalid_joins_and_removals_are_refused(lab: &Lab, expired: &str) -> Result<()> {
    let first = &lab.directors[0];
    for (case, key, options, expected) in [
        ("unknown key in a node file", "interfce", "", &["interfce", "interface"][..]),
        ("a malformed token", "interface", "--join hfj1-nonsense", &["token"]),
        ("an expired token", "interface", &format!("--join {expired}"), &["token", "expired"]),
    ] {
        expect_refusal(lab, case, expected, || run(&mut daemon(lab, key, options)?, TIMEOUT))?;
    }
    expect_refusal(lab, "two directors with one id", &["d2"], || first.attempt("node add d2"))?;

    // Drain the second director, so that traffic cannot be the reason for refusing its removal. Then kill the third
    // director. Only two of three voters are then alive, so the cluster would lose its quorum without the second.
    lab.settle()?;
    first.holdfast("node drain d2")?;
    until("d2 is drained", TIMEOUT, || Ok(first.node("d2")?.state == MemberState::Drained))?;
    lab.directors[2].kill()?;
    lab.directors[2].wait_for_exit()?;
    until("d3 is down", TIMEOUT, || Ok(!first.node("d3")?.up))?;
    let expected = ["there is no quorum", "down: d3", "after the removal: 1"];
    let code = expect_refusal(lab, "a removal", &expected, || first.attempt("node remove d2"))?;
    assert_eq!(code, REFUSED_BY_PRECONDITION);
    Ok(())
}

#[test]
fn last_director_cannot_be_drained_or_removed() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &[])?;
    for (line, expected) in [("node drain d1", &["last", "d1"][..]), ("node remove d1", &["d1"])] {
        let code = expect_refusal(&lab, line, expected, || lab.directors[0].attempt(line))?;
        assert_eq!(code, REFUSED_BY_PRECONDITION);
    }
    lab.down()
}

#[test]
fn used_join_token_is_refused() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &[])?;
    let join = format!("--join {}", lab.directors[0].token("node add d9")?);
    // The director that already runs in this namespace occupies the data interface, so the new member gets no traffic.
    // Joining still uses up the token.
    let newcomer = Background::start(&mut daemon(&lab, "interface", &join)?)?;
    eventually("d9 is a member", TIMEOUT, || lab.directors[0].node("d9"))?;
    drop(newcomer);
    fs::remove_dir_all(lab.dir().join("data"))?;
    let again = run(&mut daemon(&lab, "interface", &join)?, TIMEOUT)?;
    ensure!(again.code != 0 && again.text().contains("token"), "{again:?}");
    lab.down()
}
