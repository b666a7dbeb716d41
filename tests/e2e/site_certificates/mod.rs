//! Tests the certificates of listeners through real proxies: their replacement, their storage key, a backup, and ACME.

mod acme;
mod dns;
mod losses;
mod renewal_info;
mod stolen;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use holdfast_test_support::certificates::Certified;
use holdfast_tests::prelude::*;

/// The number of successive connections that must present a certificate. They reach every proxy, almost certainly.
const CONNECTIONS: usize = 12;

/// A self-signed certificate in files.
struct Files {
    chain: PathBuf,
    key: PathBuf,
}

impl Files {
    fn create(lab: &Lab, name: &str, host: &str) -> Result<Files> {
        let made = Certified::self_signed(host);
        let [chain, key] = ["crt", "key"].map(|end| lab.dir().join(format!("{name}.{end}")));
        std::fs::write(&chain, made.pem)?;
        std::fs::write(&key, made.key)?;
        Ok(Files { chain, key })
    }

    fn options(&self) -> String {
        format!("--chain {} --key {}", self.chain.display(), self.key.display())
    }
}

/// Adds an `https` listener with the certificate `site` and an `http` listener on one VIP. Returns the VIP.
fn add_listeners(lab: &Lab, cluster: &Cluster<'_>) -> Result<IpAddr> {
    let (vip, backend) = (lab.spare_vips[0], lab.backends[0].addr);
    let https = proxies::https_listener("site", vip, &[backend]).replace("[\"lab\"]", "[\"site\"]");
    cluster.extend_configuration(&format!(
        "{https}\n[[listener]]\nname = \"plain\"\nvip = \"{vip}\"\nport = 80\nprotocol = \"http\"\nredirect = \"https\"\n"
    ))?;
    Ok(vip)
}

/// Fetches `https://www.site.test/` from the VIP, trusting only `ca`. Returns the certificate's serial number.
fn fetch(lab: &Lab, vip: IpAddr, ca: &Path) -> Result<String> {
    let mut curl = command_in(lab.client(), "curl");
    curl.args(["-sSf", "--noproxy", "*", "--max-time", "5", "-w", "%{certs}", "--cacert"]).arg(ca);
    curl.args(["--resolve", &format!("www.site.test:443:{vip}"), "https://www.site.test/"]);
    let output = stdout_of(&mut curl)?;
    let serial = output.lines().find_map(|line| line.strip_prefix("Serial Number:"));
    Ok(serial.with_context(|| format!("no certificate in {output}"))?.to_owned())
}

/// Waits until all connections present the same certificate, which `ca` has signed. Returns its serial number.
fn wait_until_presented(lab: &Lab, vip: IpAddr, ca: &Path) -> Result<String> {
    eventually("all proxies present the certificate", TIMEOUT, || {
        let mut serials: BTreeSet<String> =
            (0..CONNECTIONS).map(|_| fetch(lab, vip, ca)).collect::<Result<_>>()?;
        ensure!(serials.len() == 1, "{serials:?}");
        serials.pop_first().context("there is no serial number")
    })
}

fn listed(cluster: &Cluster<'_>, name: &str) -> Result<Value> {
    let list = cluster.holdfast("certificate list")?;
    let mut all = list["certificates"].as_array().into_iter().flatten();
    all.find(|entry| entry["name"] == name).cloned().with_context(|| format!("no {name} in {list}"))
}

/// The file of a director's only storage key.
fn key_file(director: &Director) -> Result<PathBuf> {
    let mut files = files_in(&director.file("data"))?;
    files.retain(|path| path.to_string_lossy().contains("/storage-key-"));
    ensure!(files.len() == 1 && files[0].extension().is_none(), "{}: {files:?}", director.id);
    Ok(files.remove(0))
}

fn files_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        files.extend(if path.is_dir() { files_in(&path)? } else { vec![path] });
    }
    Ok(files)
}

/// Checks that a director's data and log have the private key nowhere, and the storage key only in its private file.
fn check_secrecy(director: &Director, files: &Files) -> Result<()> {
    let key_file = eventually("the director has the storage key", TIMEOUT, || key_file(director))?;
    ensure!(key_file.metadata()?.permissions().mode() & 0o777 == 0o600);
    let line = |path| {
        Ok::<_, anyhow::Error>(
            std::fs::read_to_string(path)?.lines().nth(2).unwrap_or("").to_owned(),
        )
    };
    let (storage_key, private, public) =
        (std::fs::read(&key_file)?, line(&files.key)?, line(&files.chain)?);
    let mut paths = files_in(&director.file("data"))?;
    paths.push(director.file("holdfastd.log"));
    let mut has_certificate = false;
    for path in paths.into_iter().filter(|path| *path != key_file) {
        // RocksDB may have deleted the file since it was listed.
        let bytes = std::fs::read(&path).unwrap_or_default();
        let contains = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        ensure!(!contains(private.as_bytes()) && !contains(&storage_key), "{}", path.display());
        has_certificate |= contains(public.as_bytes());
    }
    ensure!(has_certificate, "the search must be able to find text in the databases");
    Ok(())
}

/// Enrols and starts a proxy without any cached configuration on a director's machine.
fn start_new_proxy(lab: &Lab, director: &Director) -> Result<Background> {
    let token = director.token(&format!("proxy add {}", director.id))?;
    // The lab has made the directory of the first machine accessible to the proxy's user.
    let state_dir = director.file("new-proxy");
    let proxy = |verb| {
        let mut command = command_in(&director.netns, binary("holdfast-proxy"));
        command.args([verb, "--user", "nobody", "--state-dir"]).arg(&state_dir);
        command
    };
    let address = lab.proxies[0].address.to_string();
    stdout_of(proxy("enrol").args(["--token", &token, "--address", &address]))?;
    Background::start(
        proxy("run")
            .args(["--threads", "1", "--log-dir"])
            .arg(state_dir.with_file_name("new-logs")),
    )
}

#[test]
fn uploaded_certificate_survives_lost_directors_and_a_restore() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--proxies"])?;
    let mut cluster = Cluster::of(&lab);
    let [first, second, third] =
        ["first", "second", "third"].map(|n| Files::create(&lab, n, "www.site.test"));
    let (first, second, third) = (first?, second?, third?);
    ensure_refused(add_listeners(&lab, &cluster), "certificate add site")?;
    cluster.holdfast(&format!("certificate add site {}", first.options()))?;
    let vip = add_listeners(&lab, &cluster)?;
    wait_until_presented(&lab, vip, &first.chain)?;

    let mismatch = Files { chain: second.chain.clone(), key: first.key.clone() };
    let replace = |files: &Files| format!("certificate replace site {}", files.options());
    ensure_refused(cluster.holdfast(&replace(&mismatch)), "the key does not match")?;
    let foreign = replace(&Files::create(&lab, "foreign", "other.test")?);
    ensure_refused(
        cluster.holdfast(&foreign),
        "site would lose the certificate for www.site.test",
    )?;
    ensure_refused(cluster.holdfast("certificate remove site"), "is used by listener site")?;
    fetch(&lab, vip, &first.chain)?;
    cluster.holdfast(&format!("{foreign} --force move"))?;
    let started = std::time::Instant::now();
    cluster.holdfast(&format!("{} --force return", replace(&second)))?;
    eventually("the replacement is presented", TIMEOUT, || fetch(&lab, vip, &second.chain))?;
    println!("the replacement was presented after {:?}", started.elapsed());
    wait_until_presented(&lab, vip, &second.chain)?;
    ensure!(cluster.total("holdfast_site_certificate_expires_seconds", &["\"site\""])? > 0.0);
    cluster.live().iter().try_for_each(|director| check_secrecy(director, &second))?;
    ensure_refused(cluster.holdfast("cluster rotate-ca"), "keep backends from fetching new facts")?;
    let message = cluster.holdfast("cluster rotate-ca --force test")?["message"].to_string();
    ensure!(message.contains("the proxies have a new secret"), "{message}");

    // No other director can write the storage key, so a new private key would depend on one disk.
    let blocked: Vec<PathBuf> = cluster.live()[1..].iter().map(key_file).collect::<Result<_>>()?;
    for path in &blocked {
        std::fs::remove_file(path).and_then(|()| std::fs::create_dir(path))?;
    }
    ensure_refused(cluster.holdfast(&replace(&third)), "2 directors must hold the storage key")?;
    blocked.iter().try_for_each(std::fs::remove_dir)?;
    fetch(&lab, vip, &second.chain)?;

    // The director that has created the storage key fails and loses its copy.
    let lost = cluster.kill("d1")?;
    std::fs::remove_file(key_file(&lost)?)?;
    eventually("the others accept a change", TIMEOUT, || cluster.holdfast(&replace(&third)))?;
    let serial = wait_until_presented(&lab, vip, &third.chain)?;
    cluster.restart(lost.clone())?;
    check_secrecy(&lost, &third)?;

    // All directors and proxies are lost. The backup comes from the director that had to request the key.
    let [backup, passphrase] =
        ["backup", "passphrase"].map(|name| lab.dir().join(name).display().to_string());
    std::fs::write(&passphrase, "correct horse\n")?;
    lost.holdfast(&format!("cluster backup {backup} --passphrase-file {passphrase}"))?;
    lab.proxies.iter().try_for_each(|proxy| signal(proxy.pid()?, "KILL"))?;
    let mut directors = Vec::new();
    for name in ["d1", "d2", "d3"] {
        let director = cluster.kill(name)?;
        director.wait_for_exit()?;
        std::fs::remove_dir_all(director.file("data"))?;
        directors.push(director);
    }
    let (founder, newcomer) = (&directors[0], &directors[1]);
    let daemon = founder.start(None)?;
    founder.holdfast(&format!("cluster init --from {backup} --passphrase-file {passphrase}"))?;
    let proxy = start_new_proxy(&lab, founder)?;
    ensure!(wait_until_presented(&lab, vip, &third.chain)? == serial);

    // The only copy of the storage key is lost. Replacing the certificate repairs the cluster.
    drop(daemon);
    std::fs::remove_file(key_file(founder)?)?;
    let daemon = founder.start(None)?;
    let texts = ["d1 lacks a storage key", "cannot decrypt the private key of certificate site"];
    wait_for_text(&texts, TIMEOUT, || founder.warnings())?;
    wait_until_presented(&lab, vip, &third.chain)?;
    let refused =
        founder.holdfast(&format!("cluster backup {backup} --passphrase-file {passphrase}"));
    ensure_refused(refused, "lacks the storage key")?;
    founder.holdfast("certificate remove lab")?;
    founder.holdfast(&replace(&first))?;
    wait_until_presented(&lab, vip, &first.chain)?;

    let joined = newcomer.start(Some(&founder.token("node add d2")?))?;
    let received = eventually("the new director has the key", TIMEOUT, || key_file(newcomer))?;
    ensure!(std::fs::read(received)? == std::fs::read(key_file(founder)?)?);
    drop((joined, daemon, proxy, cluster));
    lab.down()
}
