//! Tests every type of health check against a real server. The daemon runs with the capabilities that its systemd unit
//! grants.

mod servers;

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::service::counter_value;
use holdfast_tests::{
    Background, Director, Lab, binary, eventually, in_netns, run, script, temp_dir,
};

use self::servers::{Machine, create_databases};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The name, the backend's address and the check of each group. `ADDR` stands for the backend machine.
const GROUPS: [(&str, &str, &str); 17] = [
    (
        "https",
        "ADDR:8443",
        "type = 'https', path = '/up', digest = '5d41402abc4b2a76b9719d911017c592'",
    ),
    (
        "page",
        "ADDR:8443",
        "type = 'https', path = '/up', expect-regex = '^[a-z]+', reject = 'changed'",
    ),
    ("tracking", "ADDR:9", "type = 'tcp'"),
    ("proxied", "ADDR", "type = 'https', path = '/up', method = 'HEAD', status = '200-204'"),
    ("redis", "ADDR:6379", "type = 'redis'"),
    ("redis-password", "ADDR:6380", "type = 'redis', password-file = 'redis'"),
    ("exchange", "ADDR:6379", "type = 'tcp', send = \"ROLE\\r\\n\", expect = 'master'"),
    ("postgresql", "ADDR:5432", "type = 'postgresql'"),
    ("mysql", "ADDR:3306", "type = 'mysql'"),
    ("mysql-login", "ADDR:3306", "type = 'mysql', user = 'probe'"),
    // The query asks for the IPv4 address of `up.test`.
    (
        "dns",
        "ADDR:5353",
        "type = 'udp', send-hex = '000101000001000000000000 027570 0474657374 00 00010001', expect-hex = 'c0000263'",
    ),
    ("smtp", "ADDR:2525", "type = 'smtp'"),
    ("grpc", "ADDR:2379", "type = 'grpc'"),
    ("ping", "ADDR", "type = 'icmp'"),
    ("ping6", "ADDR", "type = 'icmp', address = 'ADDR6'"),
    ("program", "ADDR:81", "type = 'program', program = 'probe', arguments = ['two words']"),
    ("missing", "ADDR:82", "type = 'program', program = 'later'"),
];

/// Fails or hangs if the file with that name exists.
const PROBE: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
test -e hang && sleep 600
test -e fail || exit 0
printf '%s, %s/%s:%s, %s, OOM %s\033[0m\nsecond line\n' "$1" "$HOLDFAST_GROUP" "$HOLDFAST_BACKEND" "$HOLDFAST_PORT" \
    "$(id -un)" "$(cat /proc/self/oom_score_adj)"
exit 2
"#;

/// Replaces the director's daemon by one that has the restrictions of the systemd unit, and may run check programs.
/// Its password files are in the folder `passwords` beside them.
fn restart_as_in_unit(lab: &Lab, director: &Director, programs: &Path) -> Result<Background> {
    let unit = include_str!("../../../../deploy/systemd/holdfastd.service");
    let lines = unit.lines().filter_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let capabilities: String = lines.flat_map(str::split_whitespace).collect();
    let capabilities = capabilities.replace("CAP_", ",+").to_lowercase();
    director.stop_daemon(TIMEOUT)?;
    let file = Path::new(&director.admin_socket).with_file_name("node.toml");
    let passwords = programs.with_file_name("passwords");
    let key = format!("check-programs = {programs:?}\ncheck-passwords = {passwords:?}\n[announce]");
    fs::write(&file, fs::read_to_string(&file)?.replace("[announce]", &key))?;
    let mut command = lab.command_in(&director.netns, "setpriv");
    command.args(["--no-new-privs", &format!("--bounding-set=-all{capabilities}")]);
    let daemon = Background::start(command.arg(binary("holdfastd")).arg("--config").arg(file))?;
    lab.wait_until_settled(director, TIMEOUT)?;
    Ok(daemon)
}

/// Adds [`GROUPS`] to the lab's configuration, and a listener that sends PROXY headers to the group `proxied`.
fn configure(lab: &Lab, director: &Director) -> Result<()> {
    let lab_dir = Path::new(&director.admin_socket).ancestors().nth(2).context("no directory")?;
    let mut text = fs::read_to_string(lab_dir.join("cluster.toml"))?;
    for (name, address, check) in GROUPS {
        text += &format!(
            "\n[[group]]\nname = '{name}'\nbackend = [{{ name = 'b', address = '{address}' }}]\n\
             health = {{ {check}, interval = '1s', rise = 1, fall = 2 }}\n"
        );
    }
    text += &format!(
        "[[listener]]\nname = 'proxied'\nvip = '{}'\nport = 7443\ngroup = 'proxied'\nclient-address = 'proxy-v1'\n",
        lab.text("/spare_vips/0")?
    );
    let text = text.replace("ADDR6", &lab.text("/backends/0/addr6")?);
    let file = lab.dir().join("checks.toml");
    fs::write(&file, text.replace("ADDR", &lab.text("/backends/0/addr")?))?;
    lab.holdfast(director, &["apply", "-f", &file.display().to_string()])?.ok().map(drop)
}

/// Waits until `backend list` shows each group's backend with this health, and with a reason that contains the text.
/// The empty text requires that there is no reason.
fn expect(
    lab: &Lab,
    director: &Director,
    healthy: Option<bool>,
    groups: &[(&str, &str)],
) -> Result<()> {
    for (group, text) in groups {
        eventually(&format!("{group} is {healthy:?} with \"{text}\""), TIMEOUT, || {
            let backend = &lab.query(director, &["backend", "list", group])?["backends"][0];
            let reason = backend["reason"].as_str().unwrap_or_default();
            let is_explained = reason.contains(text) && reason.is_empty() == text.is_empty();
            ensure!(backend["healthy"].as_bool() == healthy && is_explained, "{backend}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn real_servers_pass_and_fail_their_checks() -> Result<()> {
    let temporary = temp_dir()?;
    let dir = temporary.path();
    let mut databases = create_databases(dir)?;
    let lab = Lab::up_with(1, 1, 1, &["--families", "both"])?;
    let director = lab.directors()?.remove(0);
    let machine = Machine::new(&lab, dir)?;
    machine.run("mkdir -m 755 programs passwords")?;
    let programs = dir.join("programs");
    script(&programs.join("probe"), PROBE)?;
    let _daemon = restart_as_in_unit(&lab, &director, &programs)?;

    let redis = "redis-server --save '' --protected-mode no --replica-serve-stale-data no";
    let _servers = [
        machine.nginx()?,
        machine.haproxy()?,
        machine.start(redis)?,
        machine.start(
            "etcd --listen-client-urls http://$ADDR:2379 --advertise-client-urls http://$ADDR:2379",
        )?,
    ];
    let protected_redis = machine.start(&format!("{redis} --port 6380 --requirepass secret"))?;
    let dnsmasq = machine.start(
        "dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --port=5353 --address=/up.test/192.0.2.99",
    )?;
    let smtp = machine.start("/usr/bin/python3 -m aiosmtpd --nosetuid --listen $ADDR:2525")?;
    ensure!(databases.wait(TIMEOUT)? == 0, "cannot create the databases");
    let postgresql = machine.postgresql()?;
    let _mariadb = machine.mariadb(&lab.text("/directors/0/addr")?)?;
    configure(&lab, &director)?;
    let expect = |healthy, groups: &[(&str, &str)]| expect(&lab, &director, healthy, groups);

    // A missing password file or program is shown, and does not keep the director from becoming ready.
    expect(None, &[("redis-password", "passwords/redis: No such file")])?;
    machine.run("echo secret >passwords/redis")?;
    expect(Some(true), &[("redis-password", "")])?;
    expect(None, &[("missing", "programs/later: No such file")])?;
    lab.wait_until_settled(&director, TIMEOUT)?;
    let mut status = Command::new(binary("holdfast"));
    let shown = run(status.args(["--socket", &director.admin_socket, "status"]), TIMEOUT)?;
    ensure!((shown.stdout + &shown.stderr).contains("backend missing/b: cannot use"), "no warning");
    let metric = |name| counter_value(&lab, &director.netns, &director.metrics, name);
    assert_eq!((metric("holdfast_uncheckable_backends ")?, metric("holdfast_ready ")?), (1, 1));
    script(&programs.join("later"), "#!/bin/sh\n")?;

    expect(Some(false), &[("tracking", "Connection refused")])?;
    lab.holdfast(&director, &["backend", "set", "tracking", "b", "--track", "exchange/b"])?.ok()?;
    let steps = r#"{ send = "PING\r\n", expect = "PONG" }"#;
    lab.holdfast(&director, &["group", "set", "exchange", "--steps", steps])?.ok()?;
    let removal = lab.holdfast(&director, &["backend", "remove", "exchange", "b"])?;
    ensure!(removal.ok().is_err_and(|error| error.to_string().contains("not a declared backend")));

    // MariaDB must not block the director, although no login succeeds.
    expect(Some(false), &[("mysql-login", "Access denied for user 'probe'")])?;
    eventually("MariaDB refuses many logins", TIMEOUT, || {
        let row = machine.sql("SHOW GLOBAL STATUS LIKE 'Aborted_connects'")?;
        ensure!(row.split_whitespace().last().unwrap_or_default().parse::<u32>()? > 6, "{row}");
        Ok(())
    })?;
    machine.sql("CREATE USER probe")?;
    expect(Some(true), &GROUPS.map(|(name, ..)| (name, "")))?;

    machine.run("echo changed >www/up && touch programs/fail")?;
    machine.run("redis-cli replicaof 127.0.0.1 1")?;
    machine.run("sysctl net.ipv4.icmp_echo_ignore_all=1 net.ipv6.icmp.echo_ignore_all=1")?;
    machine.sql("DROP USER probe")?;
    let _session = machine.postgresql_session()?;
    postgresql.signal("TERM")?;
    smtp.signal("STOP")?;
    drop((dnsmasq, protected_redis));
    lab.holdfast(&director, &["backend", "set", "grpc", "b", "--service", "other"])?.ok()?;
    lab.holdfast(&director, &["backend", "set", "proxied", "b", "--proxy-header", "none"])?.ok()?;
    // Incomplete handshakes do make MariaDB block the director.
    let mariadb: SocketAddr = format!("{}:3306", machine.addr).parse()?;
    for _ in 0..5 {
        in_netns(&director.netns, || Ok(TcpStream::connect_timeout(&mariadb, TIMEOUT)?))?;
    }
    expect(
        Some(false),
        &[
            ("https", "the body has another digest"),
            ("proxied", "TLS handshake"),
            ("redis", "MASTERDOWN"),
            ("redis-password", "Connection refused"),
            ("exchange", "slave"),
            ("tracking", "tracks exchange/b: "),
            ("page", "the body contains \"changed\""),
            ("postgresql", "the database system is shutting down"),
            ("mysql", "MySQL error 1129"),
            ("dns", "Connection refused"),
            ("smtp", "no answer within 1000 ms"),
            ("grpc", "does not know the service"),
            ("ping", "no answer"),
            ("ping6", "no answer"),
            ("program", r"exited with 2: two words, program/b:81, nobody, OOM 0\u{1b}[0m"),
        ],
    )?;

    // The daemon can kill a program of another user.
    machine.run("touch programs/hang")?;
    expect(Some(false), &[("program", "the program did not end within 1000 ms")])?;
    machine.run("rm programs/hang programs/fail")?;
    expect(Some(true), &[("program", "")])?;
    eventually("no program is left", TIMEOUT, || {
        let list = format!(
            "for pid in $(ip netns pids {}); do cat /proc/$pid/comm; done; true",
            director.netns
        );
        let names = machine.run(&list)?;
        ensure!(names.contains("holdfastd") && !names.contains("sleep"), "{names}");
        Ok(())
    })?;
    lab.down()
}
