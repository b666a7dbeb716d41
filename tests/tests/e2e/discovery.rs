//! Tests the discovery of backends from a real name server, a real etcd and a file.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::service::counter_value;
use holdfast_tests::{Background, Director, Lab, eventually, in_netns, run};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(40);

/// Each source has a group and a listener of the same name. The backends listen on the listener's port.
const SOURCES: [(&str, u16); 4] = [("dns", 8401), ("srv", 8402), ("etcd", 8403), ("file", 8404)];

/// Starts a server that sends its address as one line, and then echoes.
fn serve(netns: &str, address: SocketAddr) -> Result<()> {
    let listener = in_netns(netns, || Ok(TcpListener::bind(address)?))?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                writeln!(&stream, "{}", address.ip())?;
                std::io::copy(&mut &stream, &mut &stream)
            });
        }
    });
    Ok(())
}

struct Scene {
    lab: Lab,
    /// The director that receives the commands. At first it is not the leader, so it reports replicated results.
    operator: Director,
    vip: String,
    hosts: Vec<String>,
}

impl Scene {
    fn holdfast(&self, command: &str) -> Result<Value> {
        self.lab.query(&self.operator, &command.split(' ').collect::<Vec<_>>())
    }

    /// Runs a command that must fail, and checks its message.
    fn refused(&self, command: &str, expected: &str) -> Result<()> {
        let error =
            self.holdfast(command).err().with_context(|| format!("`{command}` succeeded"))?;
        ensure!(format!("{error:#}").contains(expected), "{error:#}");
        Ok(())
    }

    /// Opens a connection, and returns it with the index of its backend.
    fn connect(&self, group: &str) -> Result<(TcpStream, usize)> {
        let (_, port) = SOURCES.iter().find(|(name, _)| *name == group).context("unknown group")?;
        let to = SocketAddr::new(self.vip.parse()?, *port);
        let client = self.lab.text("/clients/0/netns")?;
        let stream =
            in_netns(&client, || Ok(TcpStream::connect_timeout(&to, Duration::from_secs(3))?))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line)?;
        Ok((
            stream,
            self.hosts.iter().position(|host| host == line.trim()).context("unknown backend")?,
        ))
    }

    /// Waits until new connections reach exactly these backends.
    fn reaches(&self, group: &str, expected: &[usize]) -> Result<()> {
        eventually(&format!("{group} reaches backends {expected:?}"), TIMEOUT, || {
            let reached: BTreeSet<usize> =
                (0..16).map(|_| Ok(self.connect(group)?.1)).collect::<Result<_>>()?;
            ensure!(
                reached.iter().eq(expected),
                "{reached:?}; {}",
                self.holdfast("discovery list")?
            );
            Ok(())
        })
    }

    /// Waits until a source has this state and these numbers of listed and vanished backends.
    fn shows(&self, group: &str, state: &str, listed: u32, vanished: u32) -> Result<Value> {
        eventually(
            &format!("{group} is {state} with {listed} + {vanished} backends"),
            TIMEOUT,
            || {
                let source =
                    self.holdfast(&format!("discovery list {group}"))?["sources"][0].take();
                ensure!(
                    source["state"] == state
                        && source["backends"] == listed
                        && source["vanished"] == vanished,
                    "{source}"
                );
                Ok(source)
            },
        )
    }

    /// Writes a file into every director's `discovery-dir`.
    fn distribute(&self, name: &str, text: &str) -> Result<()> {
        for director in self.lab.directors()? {
            let folder = Path::new(&director.admin_socket).with_file_name("discovery");
            std::fs::create_dir_all(&folder)?;
            std::fs::write(folder.join(name), text)?;
        }
        Ok(())
    }

    /// Builds a command that runs on the machine of the name server and etcd.
    fn on_server(&self, program: &str) -> Result<Command> {
        Ok(self.lab.command_in(&self.lab.text("/backends/0/netns")?, program))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.lab.dir().join(name)
    }

    /// Starts a name server in which `app.test` has the addresses of these backends. The SRV record prefers backend 1,
    /// and has backend 2 as a backup.
    fn dnsmasq(&self, app: &[usize]) -> Result<Background> {
        let mut dnsmasq = self.on_server("dnsmasq")?;
        dnsmasq
            .args([
                "--keep-in-foreground",
                "--conf-file=/dev/null",
                "--pid-file",
                "--no-resolv",
                "--no-hosts",
            ])
            .args(["--user=root", "--group=root", "--bind-interfaces", "--log-facility=-"])
            .args([
                "--local=/test/",
                "--local-ttl=1",
                &format!("--listen-address={}", self.hosts[0]),
            ])
            .args(app.iter().map(|n| format!("--host-record=app.test,{}", self.hosts[*n])));
        for n in [1, 2] {
            dnsmasq.arg(format!("--host-record=b{n}.test,{}", self.hosts[n]));
            dnsmasq.arg(format!("--srv-host=_app._tcp.test,b{n}.test,8402,{n},7"));
        }
        Background::start(&mut dnsmasq)
    }

    /// Starts an etcd that requires client certificates. The test writes to it through a second, local port.
    fn etcd(&self) -> Result<Background> {
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.distinguished_name.push(DnType::CommonName, "test CA");
        let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let certificate =
            CertificateParams::new([self.hosts[0].clone()])?.signed_by(&key, &authority)?;
        let url = format!("https://{}:2379", self.hosts[0]);
        let mut etcd = self.on_server("etcd")?;
        for (flag, name, pem) in [
            ("--trusted-ca-file", "ca.pem", authority.pem()),
            ("--cert-file", "cert.pem", certificate.pem()),
            ("--key-file", "key.pem", key.serialize_pem()),
        ] {
            self.distribute(name, &pem)?;
            std::fs::write(self.file(name), pem)?;
            etcd.arg(flag).arg(self.file(name));
        }
        etcd.args(["--client-cert-auth", "--advertise-client-urls", &url])
            .args(["--listen-client-urls", &format!("{url},http://127.0.0.1:2381")])
            .args([
                "--listen-peer-urls",
                "http://127.0.0.1:2380",
                "--initial-advertise-peer-urls",
                "http://127.0.0.1:2380",
            ])
            .args(["--initial-cluster", "default=http://127.0.0.1:2380", "--data-dir"])
            .arg(self.file("etcd"));
        Background::start(&mut etcd)
    }

    fn etcdctl(&self, command: &str) -> Result<String> {
        eventually("etcd accepts the command", TIMEOUT, || {
            let mut etcdctl = self.on_server("etcdctl")?;
            run(etcdctl.arg("--endpoints=http://127.0.0.1:2381").args(command.split(' ')), TIMEOUT)?
                .ok()
        })
    }
}

fn echo(mut stream: &TcpStream) -> Result<()> {
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0]).context("the long connection is broken")
}

#[test]
fn discovered_backends_serve_drain_and_survive_failures() -> Result<()> {
    let lab = Lab::up(3, 3, 1)?;
    let directors = lab.directors()?;
    let leader_name = |director| {
        Ok::<_, anyhow::Error>(lab.query(director, &["status"])?["cluster"]["leader"].take())
    };
    let first_leader = leader_name(&directors[0])?;
    let operator = directors.iter().find(|d| first_leader != d.id).context("no follower")?.clone();
    let hosts =
        (0..3).map(|n| lab.text(&format!("/backends/{n}/addr"))).collect::<Result<Vec<_>>>()?;
    let scene = Scene { vip: lab.text("/spare_vips/0")?, lab, operator, hosts };
    let Scene { lab, vip, hosts, .. } = &scene;
    for (group, port) in SOURCES {
        for (n, host) in hosts.iter().enumerate() {
            serve(
                &lab.text(&format!("/backends/{n}/netns"))?,
                SocketAddr::new(host.parse()?, port),
            )?;
        }
        scene.holdfast(&format!("group add {group}"))?;
        scene.holdfast(&format!(
            "listener add {group} --vip {vip} --port {port} --group {group} --replicate-after 0"
        ))?;
    }
    let (server, dnsmasq, etcd) = (&hosts[0], scene.dnsmasq(&[0, 1])?, scene.etcd()?);
    scene.etcdctl(&format!("put /web/a {}:8403", hosts[0]))?;
    scene.etcdctl(&format!("put /web0 {}:8403", hosts[2]))?;
    let lease =
        scene.etcdctl("lease grant 600")?.split(' ').nth(1).context("no lease ID")?.to_owned();
    scene.etcdctl(&format!("put --lease={lease} /web/b {{\"Addr\":\"{}:8403\"}}", hosts[1]))?;
    scene.distribute("web.txt", &format!("\u{feff}# web\r\n{} 50\r\n127.0.0.1\r\n", hosts[0]))?;
    scene.refused("discovery add file app --type file --file ../node.toml", "discovery-dir")?;
    for source in [
        format!("dns app --host app.test --port 8401 --resolvers {server}"),
        format!("srv app --type srv --host _app._tcp.test --resolvers {server}"),
        // Nothing listens on the first endpoint.
        format!(
            "etcd app --type etcd --prefix /web/ --endpoints https://{server}:2378,https://{server}:2379 \
             --ca-file ca.pem --certificate-file cert.pem --key-file key.pem"
        ),
        "file app --type file --file web.txt --port 8404".to_owned(),
    ] {
        scene.holdfast(&format!("discovery add {source}"))?;
    }
    let configuration = scene.holdfast("config show")?;
    scene.reaches("dns", &[0, 1])?;
    scene.reaches("etcd", &[0, 1])?;
    ensure!(scene.shows("file", "ok", 1, 0)?["left_out"] == 1);
    scene.shows("srv", "ok", 2, 0)?;
    eventually("the SRV target serves with its weight", TIMEOUT, || {
        let backend = scene.holdfast("backend list srv")?["backends"][0].take();
        ensure!(backend["weight"] == 7 && scene.connect("srv")?.1 == 1, "{backend}");
        Ok(())
    })?;

    // A vanished backend keeps its connection. It gets no other connection, because sessions that have just closed
    // when their director is killed can last until their idle timeout.
    let (long, backend) =
        eventually("the file's backend serves", TIMEOUT, || scene.connect("file"))?;
    ensure!(backend == 0);
    let name = format!("app@{}:8404", hosts[0]);
    scene.distribute("web.txt", &format!("{}\n", hosts[1]))?;
    scene.shows("file", "ok", 1, 1)?;
    lab.wait_until_settled(&scene.operator, TIMEOUT)?;
    scene.reaches("file", &[1])?;
    let sessions = scene.holdfast(&format!("session list --backend file/{name}"))?;
    ensure!(sessions["sessions"][0]["state"] == "established", "{sessions}");
    scene.refused(&format!("backend set file {name} --weight 1"), "holdfast discovery set")?;
    scene.refused("discovery remove file app", "live sessions")?;
    // A backend without sessions is removed when its lease ends. That takes as long as removing the other one would.
    scene.etcdctl(&format!("lease revoke {lease}"))?;
    scene.shows("etcd", "ok", 1, 0)?;
    scene.shows("file", "ok", 1, 1)?;
    echo(&long)?;

    // Dead sources are reported, and change nothing.
    drop((dnsmasq, etcd));
    scene.shows("dns", "failing", 2, 0)?;
    scene.shows("etcd", "failing", 1, 0)?;
    let warnings = scene.holdfast("status")?["warnings"].to_string();
    ensure!(warnings.contains("discovery source dns/app is failing"), "{warnings}");
    let series = r#"holdfast_discovery_failing{group="etcd",source="app"}"#;
    ensure!(
        counter_value(lab, &lab.text("/backends/0/netns")?, &scene.operator.metrics, series)? == 1
    );

    // The next leader keeps these backends, follows new changes, and finishes the drain.
    let leader = scene.holdfast("status")?["cluster"]["leader"].take();
    let leader = directors.iter().find(|d| leader == d.id).context("no leader")?.clone();
    let survivor = directors.iter().find(|d| d.id != leader.id).context("no follower")?.clone();
    let scene = Scene { operator: survivor, ..scene };
    run(Command::new("kill").args(["-KILL", &leader.daemon.to_string()]), TIMEOUT)?.ok()?;
    scene.distribute("web.txt", &format!("{}\n{}\n", scene.hosts[1], scene.hosts[2]))?;
    scene.shows("file", "ok", 2, 1)?;
    scene.reaches("file", &[1, 2])?;
    scene.reaches("dns", &[0, 1])?;
    scene.reaches("etcd", &[0])?;
    echo(&long)?;
    drop(long);
    let _dnsmasq = scene.dnsmasq(&[0, 1, 2])?;
    scene.reaches("dns", &[0, 1, 2])?;
    scene.shows("file", "ok", 2, 0)?;
    ensure!(
        scene.holdfast("config show")? == configuration,
        "discovery changed the configuration or its revision"
    );

    // A change of the configuration keeps discovered backends that have sessions.
    let (long, _) = scene.connect("file")?;
    scene.holdfast("discovery set file app --weight 9 --drain")?;
    let backend = scene.holdfast("backend list file")?["backends"][0].take();
    ensure!(backend["weight"] == 9 && backend["draining"] == true, "{backend}");
    echo(&long)?;
    scene.holdfast("discovery remove file app --force test")?;
    ensure!(scene.holdfast("backend list file")?["backends"][0].is_null());
    scene.lab.down()
}
