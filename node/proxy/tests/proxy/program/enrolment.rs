//! Tests `holdfast-proxy enrol`.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;

use super::director::Cluster;
use super::eventually;
use super::machine::{Machine, fails, succeeds};
use super::traffic::{Serving, config};

#[test]
fn token_file_format_is_lenient() {
    let (cluster, machine) = (Cluster::start(1).unwrap(), Machine::new());
    let file = machine.path("token");
    let forms: [fn(&str) -> String; 3] = [
        |token| format!("\u{feff}{token}\r\n"),
        |token| format!("{}\n{}\n", &token[..50], &token[50..]),
        |token| format!("Run on the proxy:\n  holdfast-proxy enrol --token {token} --address IP\n"),
    ];
    for form in forms {
        fs::write(&file, form(&cluster.token().encode())).unwrap();
        succeeds(machine.enrol(&["--token-file"]).arg(&file));
    }
    fs::write(&file, cluster.token().encode()).unwrap();
    succeeds(machine.enrol(&["--token-file", "-"]).stdin(File::open(&file).unwrap()));
    assert_eq!(machine.state_files(), ["identity.json"]);
    let mode = |name| fs::metadata(machine.path(name)).unwrap().mode() & 0o777;
    assert_eq!((mode("state"), mode("state/identity.json")), (0o700, 0o600));

    fs::write(&file, b"\xff\xfeh\0f\0p\0").unwrap();
    fails(machine.enrol(&["--token-file"]).arg(&file), 1, "save it as UTF-8");
}

#[test]
fn bad_options_leave_the_token_unused() {
    let (cluster, machine) = (Cluster::start(1).unwrap(), Machine::new());
    let token = cluster.token().encode();
    for (address, code, message) in [
        ("0.0.0.0", 1, "pass one address of this machine"),
        ("192.0.2.77", 1, "must be an address of this machine"),
        ("127.0.0.1:443", 1, "1024 or higher"),
        ("127.0.0.1:7081", 1, "is the status port"),
        ("proxy.example.com", 2, "write an IP address"),
    ] {
        fails(
            &mut machine.command(&["enrol", "--token", &token, "--address", address]),
            code,
            message,
        );
    }
    fails(&mut machine.enrol(&["--token", &token[..60]]), 1, "incomplete or damaged");
    fails(&mut machine.enrol(&["--token-file", "/nonexistent"]), 1, "cannot read the token");
    fails(&mut machine.enrol(&[]), 2, "--token");
    assert!(!machine.path("state").exists());
    assert_eq!(cluster.director(0).proxy_key, None);
}

#[test]
fn server_with_another_key_receives_no_secret() {
    let (cluster, machine) = (Cluster::start(1).unwrap(), Machine::new());
    let mut token = cluster.token();
    token.directors[0].key_fingerprint[0] ^= 1;
    let mut command = machine.enrol(&["--token", &token.encode(), "--timeout", "0"]);
    fails(&mut command, 1, "does not have the key of this cluster's director");
    assert_eq!(cluster.director(0).proxy_key, None);
}

#[test]
fn second_director_enrols_if_the_first_is_down() {
    let cluster = Cluster::start(2).unwrap();
    cluster.director(0).dead = true;
    Machine::enrolled(&cluster);
}

#[test]
fn command_can_be_repeated_after_a_lost_reply() {
    let (cluster, machine) = (Cluster::start(1).unwrap(), Machine::new());
    let token = cluster.token().encode();
    cluster.director(0).loses_reply = true;
    fails(&mut machine.enrol(&["--token", &token, "--timeout", "0"]), 1, "repeat the command");
    cluster.director(0).loses_reply = false;
    succeeds(&mut machine.enrol(&["--token", &token]));
    succeeds(&mut machine.enrol(&["--token", &token]));
    fails(
        &mut Machine::new().enrol(&["--token", &token]),
        1,
        "the token is not valid; get another",
    );
}

#[test]
fn refused_enrolment_keeps_the_existing_identity() {
    let cluster = Cluster::start(1).unwrap();
    let (superseded, machine) = (cluster.token(), Machine::enrolled(&cluster));
    let identity = || fs::read(machine.path("state/identity.json")).unwrap();
    let before = identity();
    fails(&mut machine.enrol(&["--token", &superseded.encode()]), 1, "refused the enrolment");
    assert_eq!(identity(), before);
}

#[test]
fn old_process_does_not_delete_a_new_identity() {
    let Serving { mut proxy, machine, cluster, .. } = Serving::start(|_| {}, &[]);
    // The reply is withheld until the old process has learned that its key is revoked.
    cluster.director(0).loses_reply = true;
    let mut command = machine.enrol(&["--token", &cluster.token().encode(), "--timeout", "60s"]);
    let enrolment = std::thread::spawn(move || succeeds(&mut command));
    eventually("the old key is refused", || proxy.log().contains("no longer accepts"));
    cluster.director(0).loses_reply = false;
    enrolment.join().unwrap();
    assert_eq!(proxy.exit_code(), Some(1));
    assert!(proxy.log().contains("was enrolled again"));
    cluster.configure(&config(2, None));
    let _proxy = machine.run(&[]);
    machine.wait_for_revision(2);
}
