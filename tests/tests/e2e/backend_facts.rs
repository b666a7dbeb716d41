//! Tests that a backend can fetch the *backend facts* from a director, using a certificate that the cluster has issued.
//! The facts are a JSON document that lists the cluster's addresses and listeners.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use holdfast_tests::{Lab, run};

const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn fetching_backend_facts_requires_certificate() -> Result<()> {
    let lab = Lab::up(1, 1, 1)?;
    let director = lab.directors()?.into_iter().next().context("the lab has no director")?;
    let backend = lab.text("/backends/0/netns")?;
    let url = format!("https://{}:7443/v1/backend-facts", lab.text("/directors/0/addr")?);
    let dir = lab.dir().join("certificates");
    std::fs::create_dir(&dir)?;
    let path_of = |name: &str| dir.join(name);
    let fetch_facts = |certified: bool| -> Command {
        // `--insecure` is needed because the server's certificate names the cluster, not the director's address.
        let mut curl = lab.command_in(&backend, "curl");
        curl.args(["-sS", "--fail", "--insecure", "--max-time", "10", &url]);
        if certified {
            curl.arg("--cert").arg(path_of("backend.crt")).arg("--key").arg(path_of("backend.key"));
        }
        curl
    };
    let dir_text = dir.to_str().context("the path is not UTF-8")?;
    let certify = ["cluster", "backend-certificate", "b1", "--folder", dir_text];
    lab.holdfast(&director, &certify)?.ok()?;
    let mode = std::fs::metadata(path_of("backend.key"))?.permissions().mode();
    assert_eq!(mode & 0o077, 0, "other users can read the key file");

    assert!(
        run(&mut fetch_facts(false), TIMEOUT)?.ok().is_err(),
        "a client without a certificate must be refused"
    );
    let facts: serde_json::Value =
        serde_json::from_str(&run(&mut fetch_facts(true), TIMEOUT)?.ok()?)?;
    assert_eq!(facts["directors"][0], lab.text("/directors/0/addr")?);
    assert_eq!(facts["vips"][0]["mode"], "full-nat");
    assert!(
        !facts["lips"]
            .as_array()
            .context("the response has no list of local IP addresses (`lips`)")?
            .is_empty()
    );

    // The command fails if the output directory does not exist.
    let missing =
        lab.holdfast(&director, &["cluster", "backend-certificate", "b1", "--folder", "/no/such"]);
    assert!(missing?.ok().is_err());
    lab.down()
}
