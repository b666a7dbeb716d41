//! Tests the manual's setups for passive FTP with three directors and vsftpd, which accepts a data connection only from
//! the address of its control connection.

use std::fs;

use anyhow::{Result, ensure};
use holdfast_tests::cluster::{Cluster, TIMEOUT};
use holdfast_tests::reply_routes::route_replies_via_directors;
use holdfast_tests::{Background, Lab, eventually, run};

const DATA_PORTS: &str = "50000-50999";

/// Starts vsftpd on a backend. It announces `vip` for data connections.
fn serve(lab: &Lab, backend: usize, vip: &str) -> Result<Background> {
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
    let netns = lab.text(&format!("/backends/{backend}/netns"))?;
    Background::start(lab.command_in(&netns, "vsftpd").arg(config))
}

fn download(lab: &Lab, vip: &str) -> Result<()> {
    let mut curl = lab.command_in(&lab.text("/clients/0/netns")?, "curl");
    let content = run(curl.args(["-sS", &format!("ftp://{vip}/file")]), TIMEOUT)?.ok()?;
    ensure!(content == "served", "{content}");
    Ok(())
}

#[test]
fn passive_ftp_works_with_address_hash_and_with_dnat() -> Result<()> {
    let lab = Lab::up_with(3, 2, 1, &["--families", "both"])?;
    let (cluster, vip) = (Cluster::of(&lab)?, lab.text("/spare_vips/0")?);
    let servers = [serve(&lab, 0, &vip)?, serve(&lab, 1, &vip)?];
    let addresses = [lab.text("/backends/0/addr")?, lab.text("/backends/1/addr")?];
    cluster.holdfast("group add ftp --health none")?;
    for (number, address) in addresses.iter().enumerate() {
        cluster.holdfast(&format!("backend add ftp b{number} {address}"))?;
    }
    let router = lab.text("/routers/0/netns")?;
    let hash_by = |fields: &str| {
        let setting = format!("net.ipv4.fib_multipath_hash_fields={fields}");
        run(lab.command_in(&router, "sysctl").arg(setting), TIMEOUT)?.ok()
    };
    let check_downloads = || {
        cluster.wait_until_applied(&[])?;
        cluster.wait_until_routed(&vip)?;
        eventually("a download succeeds", TIMEOUT, || download(&lab, &vip))?;
        (0..10).try_for_each(|_| download(&lab, &vip))
    };

    let add = format!(
        "listener add ftp --vip {vip} --ports 21,{DATA_PORTS} --group ftp --persistence 10m"
    );
    hash_by("0x3")?;
    cluster.holdfast(&add)?;
    check_downloads()?;

    hash_by("0x37")?;
    route_replies_via_directors(&lab, &addresses.each_ref().map(String::as_str), "21-50999")?;
    cluster.holdfast("listener remove ftp --force test")?;
    cluster.holdfast(&format!("{add} --mode dnat"))?;
    check_downloads()?;
    drop(servers);
    lab.down()
}
