//! Tests every type of health check against a real server. The daemon runs with the capabilities that its systemd unit
//! grants.

mod evidence;
mod servers;

use std::path::Path;

use holdfast_tests::prelude::*;

use self::servers::{Machine, create_databases};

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

/// Restarts the director's daemon with the restrictions of the systemd unit, and lets it run the check programs in
/// `programs`. The password files are in the sibling folder `passwords`.
fn restart_as_in_unit(director: &Director, programs: &Path) -> Result<Background> {
    let unit = include_str!("../../../deploy/systemd/holdfastd.service");
    let lines = unit.lines().filter_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let capabilities: String = lines.flat_map(str::split_whitespace).collect();
    let capabilities = capabilities.replace("CAP_", ",+").to_lowercase();
    director.stop()?;
    let passwords = programs.with_file_name("passwords");
    director.add_node_keys(&format!(
        "check-programs = {programs:?}\ncheck-passwords = {passwords:?}"
    ))?;
    let mut command = command_in(&director.netns, "setpriv");
    command.args(["--no-new-privs", &format!("--bounding-set=-all{capabilities}")]);
    command.arg(binary("holdfastd")).arg("--config").arg(director.file("node.toml"));
    let daemon = Background::start(&mut command)?;
    director.wait_until_serving().map(|()| daemon)
}

/// Adds [`GROUPS`] to the lab's configuration, and a listener that sends PROXY headers to the group `proxied`.
fn configure(lab: &Lab) -> Result<()> {
    let mut text = String::new();
    for (name, address, check) in GROUPS {
        text += &format!(
            "\n[[group]]\nname = '{name}'\nbackend = [{{ name = 'b', address = '{address}' }}]\n\
             health = {{ {check}, interval = '1s', rise = 1, fall = 2 }}\n"
        );
    }
    text += &format!(
        "[[listener]]\nname = 'proxied'\nvip = '{}'\nport = 7443\ngroup = 'proxied'\nclient-address = 'proxy-v1'\n",
        lab.spare_vips[0]
    );
    let [four, six] = [lab.backends[0].addr, lab.backends[0].addr6].map(|ip| ip.to_string());
    Cluster::of(lab).extend_configuration(&text.replace("ADDR6", &six).replace("ADDR", &four))
}

/// Waits until `backend list` shows each group's backend with this health, and with a reason that contains the text.
/// The empty text requires that there is no reason.
fn expect(director: &Director, healthy: Option<bool>, groups: &[(&str, &str)]) -> Result<()> {
    for (group, text) in groups {
        eventually(&format!("{group} is {healthy:?} with \"{text}\""), TIMEOUT, || {
            let backend = &director.holdfast(&format!("backend list {group}"))?["backends"][0];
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
    let lab = Lab::serving(1, 1, 1, &["--families=both"])?;
    let director = &lab.directors[0];
    let machine = Machine { lab: &lab, dir };
    machine.run("mkdir -m 755 programs passwords")?;
    let programs = dir.join("programs");
    script(&programs.join("probe"), PROBE)?;
    let _daemon = restart_as_in_unit(director, &programs)?;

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
    let _mariadb = machine.mariadb(lab.directors[0].addr)?;
    configure(&lab)?;
    let expect = |healthy, groups: &[(&str, &str)]| expect(director, healthy, groups);

    // The director must report a missing password file or check program, and must become ready nevertheless.
    expect(None, &[("redis-password", "passwords/redis: No such file")])?;
    machine.run("echo secret >passwords/redis")?;
    expect(Some(true), &[("redis-password", "")])?;
    expect(None, &[("missing", "programs/later: No such file")])?;
    director.wait_until_settled(TIMEOUT)?;
    let shown = run(&mut director.command("status"), TIMEOUT)?;
    ensure_contains(shown.text(), &["backend missing/b: cannot use"])?;
    // A server that refuses the login is uncheckable too, and serves because its group has no other.
    expect(Some(true), &[("mysql-login", "Access denied for user 'probe'")])?;
    let metric = |name| director.metric(name, &[]);
    assert_eq!((metric("holdfast_uncheckable_backends")?, metric("holdfast_ready")?), (2.0, 1.0));
    script(&programs.join("later"), "#!/bin/sh\n")?;

    expect(Some(false), &[("tracking", "Connection refused")])?;
    director.holdfast("backend set tracking b --track exchange/b")?;
    lab.holdfast(r#"group set exchange --steps '{ send = "PING\r\n", expect = "PONG" }'"#)?;
    ensure_refused(lab.holdfast("backend remove exchange b"), "not a declared backend")?;

    // MariaDB must not block the director, although no login succeeds.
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
    director.holdfast("backend set grpc b --service other")?;
    director.holdfast("backend set proxied b --proxy-header none --force test")?;
    // Incomplete handshakes do make MariaDB block the director.
    for _ in 0..5 {
        net::connect(&director.netns, lab.server(0, 3306), TIMEOUT)?;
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
