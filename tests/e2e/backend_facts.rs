//! Tests that a backend can fetch the *backend facts* from a director, using a certificate that the cluster has issued.
//! The facts are a JSON document that lists the cluster's addresses and listeners.

use std::os::unix::fs::PermissionsExt;

use holdfast_tests::prelude::*;

#[test]
fn fetching_backend_facts_requires_certificate() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &[])?;
    let (address, dir) = (lab.directors[0].addr, lab.dir().display());
    let fetch = |options: &str| {
        // `--insecure` is needed because the server's certificate names the cluster, not the director's address.
        let url = format!("https://{address}:7443/v1/backend-facts");
        run_in(lab.backend(), &format!("curl -sS --fail --insecure --max-time 10 {options} {url}"))
    };
    lab.holdfast(&format!("cluster backend-certificate b1 --folder {dir}"))?;
    let mode = lab.dir().join("backend.key").metadata()?.permissions().mode();
    assert_eq!(mode & 0o077, 0, "other users can read the key file");

    assert!(fetch("").is_err(), "a client without a certificate must be refused");
    let facts: Value =
        fetch(&format!("--cert {dir}/backend.crt --key {dir}/backend.key"))?.parse()?;
    assert_eq!(facts["directors"][0], json!(address));
    assert_eq!(facts["vips"][0]["mode"], "full-nat");
    assert!(facts["lips"][0].is_string(), "{facts}");

    assert!(lab.holdfast("cluster backend-certificate b1 --folder /no/such").is_err());
    lab.down()
}
