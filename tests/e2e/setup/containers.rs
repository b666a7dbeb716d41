//! Runs the container image under runc, with identical settings on each machine.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::*;

const SECRET: &str = "6d1f0c9be27a48d3a5c4f7091e3b82d6";
const VIP: &str = "192.0.2.100:7";

/// Builds the image, and unpacks it into a folder.
pub fn unpack_image(folder: &Path) -> Result<PathBuf> {
    let script = r#""$0"/../deploy/image.sh "$1" image.tar; mkdir layout; tar -xf image.tar -C layout
                    umoci raw unpack --image "layout:$2" files"#;
    let mut command = Command::new("bash");
    command.args(["-ec", script, env!("CARGO_MANIFEST_DIR")]).arg(binary("holdfastd"));
    run(command.arg(env!("CARGO_PKG_VERSION")).current_dir(folder), 2 * DEADLINE)?.ok()?;
    Ok(folder.join("files"))
}

/// Adds a machine, and describes its container: the host's network, six capabilities and a read-only root.
fn host(site: &Site, image: &Path, number: u8, peers: &str) -> Result<Machine> {
    let machine = site.on_lan(&format!("lb{number}"), 10 + number)?;
    let capabilities = ["NET_ADMIN", "NET_RAW", "BPF", "PERFMON", "SYS_NICE", "IPC_LOCK"]
        .map(|name| format!("CAP_{name}"));
    let mount = |at, kind, source, option| json!({ "destination": at, "type": kind, "source": source, "options": [option] });
    let config = json!({
        "ociVersion": "1.0.2",
        "root": { "path": image, "readonly": true },
        "mounts": [
            mount("/proc", "proc", "proc", "rw"),
            mount("/dev", "tmpfs", "tmpfs", "rw"),
            mount("/sys", "sysfs", "sysfs", "ro"),
            mount("/run", "tmpfs", "tmpfs", "rw"),
            mount("/var/lib/holdfast", "bind", "/var/volume", "bind"),
            mount("/run/holdfast-memory", "bind", "/run/holdfast-memory", "bind"),
        ],
        "process": {
            "args": ["holdfastd"],
            "cwd": "/",
            "user": { "uid": 0, "gid": 0 },
            "noNewPrivileges": true,
            "env": ["PATH=/usr/bin", format!("HOLDFAST_PEERS={peers}"), format!("HOLDFAST_SECRET={SECRET}")],
            "capabilities": { "bounding": capabilities, "effective": capabilities, "permitted": capabilities },
        },
        "linux": { "namespaces": [{ "type": "pid" }, { "type": "mount" }], "readonlyPaths": ["/proc/sys"] },
    });
    machine.ok("mkdir /var/volume /run/holdfast-memory")?;
    machine.write("/run/config.json", &config.to_string())?;
    Ok(machine)
}

/// A running container.
struct Container<'m>(&'m Machine);

impl Container<'_> {
    fn start(machine: &Machine) -> Result<Container<'_>> {
        // `ip netns exec` has hidden the control groups.
        machine.ok("mountpoint -q /sys/fs/cgroup || mount -t cgroup2 none /sys/fs/cgroup")?;
        machine.ok(&format!(
            "runc run --detach --bundle /run {} </dev/null >/run/log 2>&1",
            machine.netns
        ))?;
        Ok(Container(machine))
    }

    fn holdfast(&self, arguments: &str) -> Result<String> {
        self.0.ok(&format!("runc exec {} holdfast {arguments} </dev/null", self.0.netns))
    }

    fn wait_for_log(&self, text: &str) -> Result<()> {
        wait_for_text(&[text], DEADLINE, || self.0.ok("cat /run/log"))
    }

    fn probe(&self, path: &str) -> Result<String> {
        self.0.ok(&format!("curl -sS --fail-with-body http://127.0.0.1:9411/{path}"))
    }

    fn wait_until_ready(&self) -> Result<()> {
        let ready =
            eventually("the director is ready", DEADLINE, || self.probe("readyz").map(drop));
        ready.with_context(|| self.0.ok("tail /run/log").unwrap_or_default())
    }

    /// Stops the container in an orderly way.
    fn stop(self) -> Result<()> {
        self.0.ok(&format!("runc kill {}", self.0.netns))?;
        wait_for_text(&["stopped"], DEADLINE, || self.0.ok("runc list"))
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        self.0.ok(&format!("runc delete --force {}", self.0.netns)).ok();
    }
}

/// Starts a machine's container with an empty volume.
fn start_empty(machine: &Machine) -> Result<Container<'_>> {
    machine.ok("find /var/volume -mindepth 1 -delete")?;
    Container::start(machine)
}

/// Adds a listener, and opens connections to it.
fn connect(director: &Container<'_>, other: &Machine) -> Result<Vec<TcpStream>> {
    Echo::start(&other.netns, "192.0.2.21:7".parse()?)?;
    director.holdfast("site add echo --protocol tcp --address 192.0.2.100:7 --lip-pool 192.0.2.104/29 --servers 192.0.2.21:7")?;
    let open = || net::connect_echo(&other.netns, VIP.parse()?, TIMEOUT);
    eventually("the VIP is served", DEADLINE, || open().map(drop))?;
    (0..20).map(|_| open()).collect()
}

fn check(connections: &[TcpStream], director: &Container<'_>) -> Result<()> {
    connections.iter().try_for_each(|stream| net::echo(stream, b'!'))?;
    director.wait_until_ready()?;
    eventually("the cluster settles", DEADLINE, || director.holdfast("status --check").map(drop))
}

#[test]
fn containers_form_one_cluster_that_outlives_their_volumes() -> Result<()> {
    let (site, folder) = (Site::new("containers", Sysctls::Rhel)?, temp_dir()?);
    let image = unpack_image(folder.path())?;
    let host = |number| host(&site, &image, number, "192.0.2.11,192.0.2.12,192.0.2.13");
    let (lb1, lb2, lb3, other) = (host(1)?, host(2)?, host(3)?, site.on_lan("other", 21)?);
    let (third, first) = (Container::start(&lb3)?, Container::start(&lb1)?);
    first.wait_for_log("192.0.2.12:7400: Connection refused")?;
    assert!(
        first.probe("livez").is_ok() && first.probe("readyz").is_err(),
        "silence creates no cluster"
    );
    assert_contains(&first.holdfast("status")?, "waiting for its peers: 192.0.2.12:7400");
    assert_contains(
        &format!("{:#}", first.holdfast("cluster init").unwrap_err()),
        "its list of peers",
    );
    let second = Container::start(&lb2)?;
    [&first, &second, &third].into_iter().try_for_each(Container::wait_until_ready)?;
    let connections = connect(&second, &other)?;
    check(&connections, &second)?;

    drop(first);
    let first = start_empty(&lb1)?;
    check(&connections, &first).context("after the loss of the founder's volume")?;
    drop(second);
    lb2.ok("test -L /var/volume/sessions -a -e /var/volume/sessions/CURRENT")?;
    let second = Container::start(&lb2)?;
    check(&connections, &second).context("after a kill")?;
    lb2.ok("! grep 'fetching them again' /run/log")?;

    let late = first.holdfast("node remove lb3 --force destroyed").unwrap_err();
    assert_contains(&format!("{late:#}"), "the lists of peers name it");
    first.holdfast("node drain lb3")?;
    first.holdfast("node remove lb3")?;
    third.wait_for_log("this director was removed; its machine joins again")?;
    drop(third);
    let third = Container::start(&lb3)?;
    check(&connections, &third).context("after the return of a removed machine")?;
    first.stop()?;
    connections.iter().try_for_each(|stream| net::echo(stream, b'!'))?;

    lb1.ok("mkdir /var/other; touch /var/other/file; ! holdfastd --purge /var/other; test -e /var/other/file")?;
    let rules = lb1.ok(
        "holdfastd --purge /var/volume; test ! -e /var/volume; ip rule; ip route show table all",
    )?;
    ensure!(!rules.contains("4243"), "{rules}");
    drop(second);
    lb2.ok("holdfastd --purge /var/volume; rmdir /run/holdfast-memory")?;
    Ok(())
}

/// The list is a file in the volume, and has host names. The cluster moves to machines whose list names no old one.
#[test]
fn members_follow_a_list_that_is_replaced_whole() -> Result<()> {
    let (site, folder) = (Site::new("containerlist", Sysctls::Debian)?, temp_dir()?);
    let image = unpack_image(folder.path())?;
    let hosts = String::from_iter((1..=4).map(|n| format!("192.0.2.1{n} lb{n}.example\n")));
    std::fs::write(image.join("etc/hosts"), hosts)?;
    let cluster_file = r#"kind = "cluster"
        lip-pool = ["192.0.2.104/29"]
        listener = [{ name = "echo", vip = "192.0.2.100", port = 7, group = "echo" }]
        group = [{ name = "echo", single-active = true, backend = [{ name = "a", address = "192.0.2.21:7" }] }]"#;
    let variables =
        r#"HOLDFAST_PEERS_FILE=/var/lib/holdfast/peers","HOLDFAST_CLUSTER_FILE=/etc/cluster.toml"#;
    let host = |number, list| -> Result<Machine> {
        let machine = host(&site, &image, number, "x")?;
        machine.ok(&format!("sed -i 's|HOLDFAST_PEERS=x|{variables}|' /run/config.json"))?;
        machine.write("/var/volume/peers", list).map(|_| machine)
    };
    let (old_list, new_list) = ("lb1.example\nlb2.example\n", "lb3.example\nlb4.example\n");
    let old = [host(1, old_list)?, host(2, old_list)?];
    let (new, other) = ([host(3, new_list)?, host(4, new_list)?], site.on_lan("other", 21)?);
    Echo::start(&other.netns, "192.0.2.21:7".parse()?)?;
    let (first, _second) = (Container::start(&old[0])?, Container::start(&old[1])?);
    let open = || net::connect_echo(&other.netns, VIP.parse()?, TIMEOUT);
    wait_for_text(&["the cluster has no configuration"], DEADLINE, || first.holdfast("status"))?;
    first.wait_until_ready()?;
    ensure!(first.holdfast("status --check").is_err(), "the cluster file is missing");
    std::fs::write(image.join("etc/cluster.toml"), cluster_file)?;
    check(&[], &first)?;
    eventually("the founder has applied the file", DEADLINE, || open().map(drop))?;
    let connections = (0..20).map(|_| open()).collect::<Result<Vec<_>>>()?;

    old[0].write("/var/volume/peers", new_list)?;
    wait_for_text(&["lb1 omits lb2", "192.0.2.13:7400 is in the list"], DEADLINE, || {
        first.holdfast("status")
    })?;
    ensure!(first.holdfast("status --check").is_err(), "listed machines are missing");
    old[1].write("/var/volume/peers", new_list)?;
    let (third, _fourth) = (Container::start(&new[0])?, Container::start(&new[1])?);
    eventually("only the new machines are members", 2 * DEADLINE, || {
        connections.iter().try_for_each(|stream| net::echo(stream, b'!'))?;
        let members = third.holdfast("node list")?;
        ensure!(!members.contains("lb1") && !members.contains("lb2"), "{members}");
        Ok(())
    })?;
    check(&connections, &third)?;

    third.stop()?;
    new[0].ok("rm /var/volume/peers")?;
    let third = Container::start(&new[0])?;
    check(&connections, &third).context("after a start without the list")?;
    wait_for_text(&["lb3 cannot admit machines"], DEADLINE, || third.holdfast("status"))
}

#[test]
fn every_order_of_starts_forms_one_cluster() -> Result<()> {
    let (site, folder) = (Site::new("containerorder", Sysctls::Debian)?, temp_dir()?);
    let image = unpack_image(folder.path())?;
    let host = |number| host(&site, &image, number, "192.0.2.11,192.0.2.12,192.0.2.13");
    let machines = [host(1)?, host(2)?, host(3)?];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut containers = Vec::new();
        for index in order {
            containers.push(start_empty(&machines[index])?);
            containers[containers.len() - 1].wait_for_log("holdfastd is running")?;
        }
        eventually(&format!("the order {order:?} forms one cluster"), DEADLINE, || {
            let cluster = |container: &Container<'_>| -> Result<_> {
                let status: Value = serde_json::from_str(&container.holdfast("status -o json")?)?;
                Ok((
                    status["cluster"]["id"].clone(),
                    status["cluster"]["nodes"].as_array().map(Vec::len),
                ))
            };
            let views = containers.iter().map(cluster).collect::<Result<Vec<_>>>()?;
            ensure!(views.iter().all(|view| *view == (views[0].0.clone(), Some(3))), "{views:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn pair_replaces_its_only_voter_and_its_image() -> Result<()> {
    let (site, folder) = (Site::new("containerpair", Sysctls::Debian)?, temp_dir()?);
    let image = unpack_image(folder.path())?;
    let host = |number| host(&site, &image, number, "192.0.2.11,192.0.2.12");
    let (lb1, lb2, other) = (host(1)?, host(2)?, site.on_lan("other", 21)?);
    let (first, second) = (Container::start(&lb1)?, Container::start(&lb2)?);
    second.wait_until_ready()?;
    let connections = connect(&second, &other)?;
    check(&connections, &second)?;
    drop(first);
    let first = start_empty(&lb1)?;
    check(&connections, &first)?;

    let new = temp_dir()?;
    let new_image = unpack_image(new.path())?;
    let upgrade = |container: Container<'_>, machine| {
        container.stop()?;
        Machine::ok(
            machine,
            &format!("sed -i 's,{},{},' /run/config.json", image.display(), new_image.display()),
        )?;
        let container = Container::start(machine)?;
        container.wait_until_ready().map(|()| container)
    };
    let (first, _second) = (upgrade(first, &lb1)?, upgrade(second, &lb2)?);
    check(&connections, &first).context("after a new image")
}
