//! Takes every secret from a stolen director's disk, and checks that the cluster uses none of them afterwards.

use holdfast_state_store::backup::{self, Backup};
use holdfast_state_store::keyring::Keyring;

use super::*;

/// Everything that a director has stored about the cluster.
fn stored(lab: &Lab, director: &Director) -> Result<Backup> {
    let (file, passphrase) = (director.file("backup"), lab.write("passphrase", "correct horse")?);
    director
        .holdfast(&format!("cluster backup {} --passphrase-file {passphrase}", file.display()))?;
    Ok(backup::open(&std::fs::read(file)?, "correct horse")?)
}

#[test]
fn no_secret_of_a_stolen_disk_stays_in_use() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--proxies"])?;
    let (mut cluster, site) = (Cluster::of(&lab), Files::create(&lab, "site", "www.site.test")?);
    cluster.holdfast(&format!("certificate add site {}", site.options()))?;
    for line in ["token add robot --role admin", "node add d9", "proxy add p9"] {
        cluster.holdfast(line)?;
    }
    let vip = add_listeners(&lab, &cluster)?;
    wait_until_presented(&lab, vip, &site.chain)?;
    let old = stored(&lab, &lab.directors[2])?;
    let thief = cluster.kill("d3")?;

    ensure_refused(cluster.holdfast("node remove d4 --stolen"), "d4")?;
    let to_do = eventually("d3 is removed", TIMEOUT, || {
        cluster.holdfast("node remove d3 --stolen")
    })?["to_do"]
        .to_string();
    ensure_contains(
        &to_do,
        &[
            "certificate replace site",
            "token robot",
            "node add d9",
            "proxy add p9",
            "BGP passwords",
        ],
    )?;
    wait_until_presented(&lab, vip, &site.chain)?;

    let new = stored(&lab, &cluster.live()[0])?;
    let (before, after) = (&old.record.cluster, &new.record.cluster);
    let proxy_secret = |backup: &Backup| {
        let (keyring, sealed) =
            (temp_dir()?, backup.record.cluster.certificates.proxy_secret.as_ref());
        let keyring = Keyring::open(keyring.path());
        backup.storage_keys.iter().try_for_each(|key| keyring.insert(key, &keyring.ids()))?;
        Ok::<_, anyhow::Error>(
            keyring.unseal("proxy secret", sealed.context("the proxies have no secret")?)?,
        )
    };
    ensure!(before.ca_key != after.ca_key && proxy_secret(&old)? != proxy_secret(&new)?);
    ensure!(
        before.required_header_key().is_some()
            && before.authentication_secret() != after.authentication_secret()
    );
    ensure!(after.access.is_empty() && after.tokens.is_empty() && after.proxies.tokens.is_empty());
    ensure!(!old.storage_keys.is_empty() && !new.storage_keys.is_empty());
    let sealing = after.certificates.storage_keys();
    ensure!(
        old.storage_keys.iter().all(|key| !sealing.contains(&key.id())),
        "a stolen key still seals secrets"
    );

    // The stolen machine's own key gets it nothing new.
    thief.wait_for_exit()?;
    run(&mut thief.daemon_command(None), TIMEOUT)?.expect(3, "removed from the cluster")?;
    ensure!(Keyring::open(&thief.file("data")).missing(&sealing) == sealing);
    let has_key = |path: &PathBuf| {
        let (bytes, key) = (std::fs::read(path).unwrap_or_default(), after.ca_key.as_bytes());
        bytes.windows(key.len()).any(|window| window == key)
    };
    ensure!(!files_in(&thief.file("data"))?.iter().any(has_key));
    drop(cluster);
    lab.down()
}
