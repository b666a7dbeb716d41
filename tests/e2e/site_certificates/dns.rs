//! Tests wildcard certificates against Pebble and BIND, which both run on the lab's client.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use holdfast_tests::prelude::*;

use super::acme::{CLIENT, Pebble, wait_for};
use super::{add_listeners, files_in, wait_until_presented};

const NAMED_CONF: &str = r#"
options { listen-on-v6 { none; }; recursion no; notify no; pid-file none; dnssec-validation no; session-keyfile none; };
controls {};
include "key";
zone "site.test" { type primary; file "zone"; update-policy { grant acme zonesub ANY; }; };
"#;

/// The zone file. Nothing listens at the address of the name server `late`, so no challenge record can be confirmed
/// while the zone lists that server.
const ZONE: &str = "$TTL 60
@ SOA ns root 1 3600 3600 86400 60
@ NS ns
@ NS late
ns A CLIENT
late A 127.0.0.1
_acme-challenge.alias CNAME delegated
";

const PROGRAM: &str = r#"#!/bin/sh
case $1 in present) verb=add ;; cleanup) verb=delete ;; esac
printf 'server CLIENT\nzone site.test\nupdate %s %s 30 TXT "%s"\nsend\n' $verb "$2" "$3" | nsupdate -k "${0%/*}/key"
"#;

/// The zone `site.test`, whose files are in `dir`.
struct Zone<'t> {
    lab: &'t Lab,
    dir: &'t Path,
}

impl Zone<'_> {
    fn shell(&self, line: &str) -> Result<String> {
        let mut shell = command_in(self.lab.client(), "sh");
        stdout_of(shell.args(["-c", line]).current_dir(self.dir))
    }

    /// Starts the name server and the CA.
    fn serve(&self) -> Result<Pebble> {
        fs::set_permissions(self.dir, fs::Permissions::from_mode(0o755))?;
        fs::write(self.dir.join("named.conf"), NAMED_CONF)?;
        fs::write(self.dir.join("zone"), ZONE.replace("CLIENT", CLIENT))?;
        self.shell("tsig-keygen acme >key && tsig-keygen acme >wrong && chmod 644 key")?;
        // AppArmor forbids the installed program to read this folder.
        self.shell("cp $(command -v named) .")?;
        let mut named = command_in(self.lab.client(), self.dir.join("named"));
        named.args(["-g", "-n", "1", "-c", "named.conf"]).current_dir(self.dir);
        let mut named = Background::start(&mut named)?;
        named.wait_for_line(TIMEOUT, |line| line.ends_with(" running").then_some(()))?;
        Pebble::with_name_server(self.lab, named, 86_400, true)
    }

    fn wait_for_values(&self, name: &str, count: usize) -> Result<()> {
        eventually(&format!("{name} has {count} TXT values"), TIMEOUT, || {
            let values = self.shell(&format!("dig +short @{CLIENT} {name}.site.test TXT"))?;
            ensure!(values.lines().count() == count, "{values}");
            Ok(())
        })
    }
}

#[test]
fn wildcard_is_issued_by_updates_across_a_change_of_leader() -> Result<()> {
    let (lab, dir) = (Lab::serving(3, 1, 1, &["--proxies"])?, temp_dir()?);
    let (mut cluster, zone) = (Cluster::of(&lab), Zone { lab: &lab, dir: dir.path() });
    let pebble = zone.serve()?;
    let order = |verb: &str, key: &str| {
        format!(
            "certificate {verb} site --acme site.test,*.site.test --agree-terms {} --dns-server {CLIENT} --dns-key {}",
            pebble.options,
            dir.path().join(key).display()
        )
    };
    ensure_refused(cluster.holdfast(&order("add", "zone")), "tsig-keygen")?;
    cluster.holdfast(&order("add", "wrong"))?;
    let failed = wait_for(&cluster, "site", "/state", "failing".into())?;
    ensure!(failed["problems"].to_string().contains("BADSIG"), "{failed}");

    // Removing the certificate while its order is in progress must also remove the challenge records from DNS.
    cluster.holdfast(&order("replace", "key"))?;
    zone.wait_for_values("_acme-challenge", 2)?;
    cluster.holdfast("certificate remove site")?;
    zone.wait_for_values("_acme-challenge", 0)?;

    lab.settle()?;
    cluster.holdfast(&order("add", "key"))?;
    zone.wait_for_values("_acme-challenge", 2)?;
    let vip = add_listeners(&lab, &cluster)?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    until("the new leader reads the order", TIMEOUT, || Ok(pebble.count("POST /my-order/")? > 0))?;
    ensure!(pebble.count("POST /chalZ/")? == 0, "validation was requested too early");
    zone.shell(&format!(
        "printf 'server {CLIENT}\nupdate delete site.test NS late.site.test\nsend\n' | nsupdate -k key"
    ))?;
    let issued = wait_for(&cluster, "site", "/state", "valid".into())?;
    ensure!(pebble.count("POST /order-plz")? == 3, "the order was not continued");
    zone.wait_for_values("_acme-challenge", 0)?;
    wait_until_presented(&lab, vip, &pebble.root)?;

    let key = fs::read_to_string(dir.path().join("key"))?;
    let secret = key.split('"').nth(3).context("no secret")?;
    ensure!(!format!("{issued} {}", cluster.holdfast("status")?).contains(secret));
    for director in &lab.directors {
        let log = director.file("holdfastd.log");
        let mut has_settings = false;
        for path in files_in(&director.file("data"))?.into_iter().chain([log]) {
            // RocksDB may have deleted the file since it was listed.
            let bytes = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            ensure!(!text.contains(secret), "{}", path.display());
            has_settings |= !path.ends_with("holdfastd.log") && text.contains("*.site.test");
        }
        ensure!(has_settings, "the search must be able to find text in the databases");
    }
    drop((pebble, cluster));
    lab.down()
}

#[test]
fn wildcard_is_issued_by_a_program_through_an_alias() -> Result<()> {
    let (lab, dir) = (Lab::serving(1, 1, 1, &[])?, temp_dir()?);
    let (cluster, zone) = (Cluster::of(&lab), Zone { lab: &lab, dir: dir.path() });
    let (pebble, director) = (zone.serve()?, &lab.directors[0]);
    script(&dir.path().join("update"), &PROGRAM.replace("CLIENT", CLIENT))?;
    script(&dir.path().join("broken"), "#!/bin/sh\necho \"no access to $2\"; exit 3\n")?;
    script(&dir.path().join("idle"), "#!/bin/sh\n")?;
    director.stop()?;
    director.add_node_keys(&format!("check-programs = {:?}", dir.path()))?;
    let daemon = director.start(None)?;
    director.wait_until_serving()?;
    for (program, state, detail) in [
        ("broken", "failing", "exited with 3: no access to delegated.site.test."),
        ("idle", "failing", "the CA could not validate *.alias.site.test"),
        ("update", "valid", "\"dns\":true"),
    ] {
        cluster.holdfast(&format!(
            "certificate add {program} --acme *.alias.site.test --agree-terms {} --dns-server {CLIENT} \
             --dns-program {program} --dns-wait 1ms",
            pebble.options
        ))?;
        let entry = wait_for(&cluster, program, "/state", state.into())?;
        ensure!(entry["acme"].to_string().contains(detail), "{entry}");
    }
    zone.wait_for_values("delegated", 0)?;
    drop((daemon, pebble, cluster));
    lab.down()
}
