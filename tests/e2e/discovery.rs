//! Tests the discovery of backends from a real name server, a real etcd and a file.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use holdfast_test_support::certificates::Certified;
use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(40);

/// Each source has a group and a listener of the same name. The backends listen on the listener's port.
const SOURCES: [(&str, u16); 4] = [("dns", 8401), ("srv", 8402), ("etcd", 8403), ("file", 8404)];

/// Starts a server that sends its address as one line, and then echoes.
fn serve(netns: &str, address: SocketAddr) -> Result<()> {
    let greet = move |stream: TcpStream| {
        writeln!(&stream, "{}", address.ip())?;
        std::io::copy(&mut &stream, &mut &stream)
    };
    net::serve(netns, address, greet).map(drop)
}

struct Scene {
    lab: Lab,
    /// The director that receives the commands. At first it is not the leader, so it reports replicated results.
    operator: Director,
    hosts: Vec<IpAddr>,
}

impl Scene {
    fn holdfast(&self, command: &str) -> Result<Value> {
        self.operator.holdfast(command)
    }

    /// Runs a command that must fail, and checks its message.
    fn refused(&self, command: &str, expected: &str) -> Result<()> {
        ensure_refused(self.holdfast(command), expected)
    }

    /// Opens a connection, and returns it with the index of its backend.
    fn connect(&self, group: &str) -> Result<(TcpStream, usize)> {
        let (_, port) = SOURCES.iter().find(|(name, _)| *name == group).context("unknown group")?;
        let stream =
            net::connect(self.lab.client(), self.lab.front(*port), Duration::from_secs(3))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line)?;
        let index = self.hosts.iter().position(|host| host.to_string() == line.trim());
        Ok((stream, index.context("unknown backend")?))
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
        let expected = json!([state, listed, vanished]);
        eventually(&format!("{group} is {expected}"), TIMEOUT, || {
            let source = self.holdfast(&format!("discovery list {group}"))?["sources"][0].take();
            let shown = json!([source["state"], source["backends"], source["vanished"]]);
            ensure!(shown == expected, "{source}");
            Ok(source)
        })
    }

    /// Writes a file into every director's `discovery-dir`.
    fn distribute(&self, name: &str, text: &str) -> Result<()> {
        for director in &self.lab.directors {
            let folder = director.file("discovery");
            std::fs::create_dir_all(&folder)?;
            std::fs::write(folder.join(name), text)?;
        }
        Ok(())
    }

    /// Starts a name server in which `app.test` has the addresses of these backends. The SRV record prefers backend 1,
    /// and has backend 2 as a backup.
    fn dnsmasq(&self, app: &[usize]) -> Result<Background> {
        let mut options = "--local-ttl=1".to_owned();
        options.extend(app.iter().map(|n| format!(" --host-record=app.test,{}", self.hosts[*n])));
        for n in [1, 2] {
            options += &format!(" --host-record=b{n}.test,{}", self.hosts[n]);
            options += &format!(" --srv-host=_app._tcp.test,b{n}.test,8402,{n},7");
        }
        net::dnsmasq(self.lab.backend(), self.hosts[0], &options)
    }

    /// Starts an etcd that requires client certificates. The test writes to it through a second, local port.
    fn etcd(&self) -> Result<Background> {
        let authority = Certified::ca("test CA");
        let server = authority.issue(&[&self.hosts[0].to_string()]);
        let url = format!("https://{}:2379", self.hosts[0]);
        let (peer, dir) = ("http://127.0.0.1:2380", self.lab.dir().display());
        let mut etcd = format!(
            "etcd --client-cert-auth --advertise-client-urls {url} --listen-client-urls {url},http://127.0.0.1:2381 \
             --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster default={peer} \
             --data-dir {dir}/etcd"
        );
        for (flag, name, pem) in [
            ("--trusted-ca-file", "ca.pem", authority.pem),
            ("--cert-file", "cert.pem", server.pem),
            ("--key-file", "key.pem", server.key),
        ] {
            self.distribute(name, &pem)?;
            etcd += &format!(" {flag} {}", self.lab.write(name, pem)?);
        }
        start_in(self.lab.backend(), &etcd)
    }

    fn etcdctl(&self, command: &str) -> Result<String> {
        eventually("etcd accepts the command", TIMEOUT, || {
            let mut etcdctl = command_in(self.lab.backend(), "etcdctl");
            stdout_of(etcdctl.arg("--endpoints=http://127.0.0.1:2381").args(command.split(' ')))
        })
    }
}

#[test]
fn new_leader_does_not_use_an_outdated_file() -> Result<()> {
    let lab = Lab::serving(3, 2, 1, &[])?;
    let leader = lab.director(&Cluster::of(&lab).leader()?)?.clone();
    let operator = lab.directors[usize::from(leader.id == "d1")].clone();
    let hosts = lab.backends.iter().map(|backend| backend.addr).collect();
    let scene = Scene { lab, operator, hosts };
    let Scene { lab, hosts, .. } = &scene;
    lab.backends.iter().try_for_each(|b| serve(&b.netns, (b.addr, 8404).into()))?;
    lab.add_group("file", "", &[])?;
    lab.add_listener("file", lab.front(8404), "")?;
    let both = format!("{}\n{}\n", hosts[0], hosts[1]);
    scene.distribute("web.txt", &both)?;
    scene.holdfast("discovery add file app --type file --file web.txt --port 8404")?;
    scene.shows("file", "ok", 2, 0)?;
    std::fs::write(leader.file("discovery").join("web.txt"), format!("{}\n", hosts[1]))?;
    scene.shows("file", "ok", 1, 0)?;

    leader.kill()?;
    ensure_contains(&scene.shows("file", "failing", 1, 0)?["error"], &["may be outdated"])?;
    scene.reaches("file", &[1])?;
    scene.distribute("web.txt", &both)?;
    scene.reaches("file", &[0, 1])?;
    scene.lab.down()
}

#[test]
fn discovered_backends_serve_drain_and_survive_failures() -> Result<()> {
    let lab = Lab::serving(3, 3, 1, &[])?;
    let follower = |lab: &Lab, leader: &str| lab.directors[usize::from(leader == "d1")].clone();
    let operator = follower(&lab, &Cluster::of(&lab).leader()?);
    let hosts = lab.backends.iter().map(|backend| backend.addr).collect();
    let scene = Scene { lab, operator, hosts };
    let Scene { lab, hosts, .. } = &scene;
    for (group, port) in SOURCES {
        lab.backends.iter().try_for_each(|b| serve(&b.netns, (b.addr, port).into()))?;
        lab.add_group(group, "", &[])?;
        lab.add_listener(group, lab.front(port), "--replicate-after 0")?;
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
    scene.operator.wait_until_settled(TIMEOUT)?;
    scene.reaches("file", &[1])?;
    let sessions = scene.holdfast(&format!("session list --backend file/{name}"))?;
    ensure!(sessions["sessions"][0]["state"] == "established", "{sessions}");
    scene.refused(&format!("backend set file {name} --weight 1"), "holdfast discovery set")?;
    scene.refused("discovery remove file app", "live sessions")?;
    // A backend without sessions is removed when its lease ends. That takes as long as removing the other one would.
    scene.etcdctl(&format!("lease revoke {lease}"))?;
    scene.shows("etcd", "ok", 1, 0)?;
    scene.shows("file", "ok", 1, 1)?;
    net::echo(&long, b'x').context("the long connection is broken")?;

    // Dead sources are reported, and change nothing.
    drop((dnsmasq, etcd));
    scene.shows("dns", "failing", 2, 0)?;
    scene.shows("etcd", "failing", 1, 0)?;
    ensure_contains(scene.operator.warnings()?, &["discovery source dns/app is failing"])?;
    let labels = ["group=\"etcd\"", "source=\"app\""];
    ensure!(scene.operator.metric("holdfast_discovery_failing", &labels)? == 1.0);

    // The next leader keeps these backends, follows new changes, and finishes the drain.
    let leader = Cluster::of(lab).leader()?;
    lab.director(&leader)?.kill()?;
    let scene = Scene { operator: follower(lab, &leader), ..scene };
    scene.distribute("web.txt", &format!("{}\n{}\n", scene.hosts[1], scene.hosts[2]))?;
    scene.shows("file", "ok", 2, 1)?;
    scene.reaches("file", &[1, 2])?;
    scene.reaches("dns", &[0, 1])?;
    scene.reaches("etcd", &[0])?;
    net::echo(&long, b'x').context("the long connection is broken")?;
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
    scene.holdfast("discovery set file app --weight 9 --drain --force test")?;
    let backend = scene.holdfast("backend list file")?["backends"][0].take();
    ensure!(backend["weight"] == 9 && backend["draining"] == true, "{backend}");
    net::echo(&long, b'x').context("the long connection is broken")?;
    scene.holdfast("discovery remove file app --force test")?;
    ensure!(scene.holdfast("backend list file")?["backends"][0].is_null());
    scene.lab.down()
}
