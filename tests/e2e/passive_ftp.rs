//! Tests the manual's setups for passive FTP with three directors. The server, vsftpd, requires the data connection to
//! come from the same address as the control connection.

use std::fs;
use std::net::IpAddr;

use holdfast_tests::prelude::*;

const DATA_PORTS: &str = "50000-50999";

/// Starts vsftpd on a backend. It announces `vip` for data connections.
fn serve(lab: &Lab, backend: usize, vip: IpAddr) -> Result<Background> {
    let root = lab.dir().join(format!("ftp{backend}"));
    fs::create_dir_all(root.join("empty"))?;
    fs::write(root.join("file"), "served")?;
    let (config, shown) = (root.join("vsftpd.conf"), root.display());
    let settings = format!(
        "listen=YES\nanonymous_enable=YES\nno_anon_password=YES\nftp_username=daemon\nanon_root={shown}\n\
         secure_chroot_dir={shown}/empty\nseccomp_sandbox=NO\npasv_min_port=50000\npasv_max_port=50999\n\
         pasv_address={vip}\n"
    );
    fs::write(&config, settings)?;
    Background::start(command_in(&lab.backends[backend].netns, "vsftpd").arg(config))
}

fn download(lab: &Lab, vip: IpAddr) -> Result<()> {
    let content = run_in(lab.client(), &format!("curl -sS ftp://{vip}/file"))?;
    ensure!(content == "served", "{content}");
    Ok(())
}

#[test]
fn passive_ftp_works_with_address_hash_and_with_dnat() -> Result<()> {
    let lab = Lab::serving(3, 2, 1, &["--families=both"])?;
    let (cluster, vip) = (Cluster::of(&lab), lab.spare_vips[0]);
    let servers = [serve(&lab, 0, vip)?, serve(&lab, 1, vip)?];
    let addresses = [lab.backends[0].addr, lab.backends[1].addr];
    cluster.holdfast("group add ftp --health none")?;
    for (number, address) in addresses.iter().enumerate() {
        cluster.holdfast(&format!("backend add ftp b{number} {address}"))?;
    }
    let hash_by = |fields: &str| {
        run_in(lab.router(), &format!("sysctl net.ipv4.fib_multipath_hash_fields={fields}"))
    };
    let check_downloads = || {
        cluster.wait_until_served()?;
        eventually("a download succeeds", TIMEOUT, || download(&lab, vip))?;
        (0..10).try_for_each(|_| download(&lab, vip))
    };

    let add = format!(
        "listener add ftp --vip {vip} --ports 21,{DATA_PORTS} --group ftp --persistence 10m"
    );
    hash_by("0x3")?;
    cluster.holdfast(&add)?;
    check_downloads()?;

    hash_by("0x37")?;
    route_replies_via_directors(&lab, "21-50999")?;
    cluster.holdfast("listener remove ftp --force test")?;
    cluster.holdfast(&format!("{add} --mode dnat"))?;
    check_downloads()?;
    drop(servers);
    lab.down()
}
