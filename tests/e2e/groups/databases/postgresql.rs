//! Tests PostgreSQL with streaming replication, in a group without `single-active`.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;

use super::super::{apply, backends, service};
use super::*;

const PORT: u16 = 5432;

/// Runs a program of the newest installed release as an unprivileged user, which PostgreSQL requires.
const RUN: &str = "setpriv --reuid=nobody --regid=nogroup --clear-groups \
                   $(dirname $(ls -v /usr/lib/postgresql/*/bin/postgres | tail -1))";

const STARTUP: &[u8] = b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0";

fn query(statement: &str) -> Vec<u8> {
    [&b"Q"[..], &(statement.len() as u32 + 5).to_be_bytes(), statement.as_bytes(), &[0]].concat()
}

/// Sends a message, and reads the replies until the server is ready again.
fn call(session: &mut Session, message: &[u8]) -> Result<()> {
    session.get_mut().write_all(message)?;
    loop {
        let mut header = [0; 5];
        session.read_exact(&mut header)?;
        let [kind, length @ ..] = header;
        let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
        session.read_exact(&mut body)?;
        ensure!(kind != b'E', "{}", body.escape_ascii());
        if kind == b'Z' {
            return Ok(());
        }
    }
}

/// Asks each server for its role, with the settings of Patroni's template for haproxy.
fn haproxy_check() -> String {
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    let request =
        [STARTUP, &query("SELECT 'recovery=' || pg_is_in_recovery()"), b"X\0\0\0\x04"].concat();
    format!(
        " option tcp-check\n tcp-check send-binary {}\n tcp-check expect binary {}\n \
         default-server inter 3s fall 3 rise 2 on-marked-down shutdown-sessions",
        hex(&request),
        hex(b"recovery=false")
    )
}

#[test]
fn postgresql_clients_never_return_to_a_former_primary() -> Result<()> {
    let temporary = temp_dir()?;
    let dir = temporary.path();
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o777))?;
    let lab = Lab::serving(3, 3, 1, &[])?;
    let cluster = Cluster::of(&lab);
    let shell = |index: usize, line: &str| {
        let mut command = command_in(&lab.backends[index].netns, "sh");
        command.args(["-c", line]).current_dir(dir);
        command
    };
    let sql = |index: usize, statement: &str| {
        stdout_of(&mut shell(
            index,
            &format!("{RUN}/psql -XAt -h 127.0.0.1 -U postgres -c '{statement}'"),
        ))
    };
    let start = |index: usize| {
        // With these settings, even a killed server leaves no shared memory behind.
        let line = format!(
            "exec unshare --ipc {RUN}/postgres -D pg{index} -h '*' -k '' -F -c shared_buffers=1MB -c dynamic_shared_memory_type=mmap"
        );
        let server = Background::start(&mut shell(index, &line))?;
        eventually("PostgreSQL has started", TIMEOUT, || sql(index, "SELECT 1")).map(|_| server)
    };
    let start_standby = |index: usize, primary: usize| {
        let source = lab.backends[primary].addr;
        stdout_of(&mut shell(
            index,
            &format!("{RUN}/pg_basebackup -N -c fast -R -h {source} -U postgres -D pg{index}"),
        ))?;
        start(index)
    };
    let numbers = |index: usize| sql(index, "SELECT n FROM numbers");

    let create = format!(
        "{RUN}/initdb --no-sync --no-locale --wal-segsize=1 -A trust -U postgres pg0 \
         && printf 'host all all all trust\\nhost replication all all trust\\n' >pg0/pg_hba.conf"
    );
    stdout_of(&mut shell(0, &create))?;
    let mut first = start(0)?;
    sql(0, "CREATE TABLE numbers (n bigint)")?;
    let second = start_standby(1, 0)?;
    let group = "health = { type = 'postgresql', user = 'postgres', writable = true }";
    apply(
        &cluster,
        &(service("db", PORT, "", group) + &backends(&lab, PORT, "priority = #")),
        &["db/b3"],
    )?;
    let protocol = Protocol {
        port: PORT,
        log_in: |session| call(session, STARTUP),
        write: |session, number| {
            call(session, &query(&format!("INSERT INTO numbers VALUES ({number})")))
        },
    };
    // A switchover may begin with a drain of the writer.
    cluster.holdfast("backend drain db b1")?;
    cluster.holdfast("backend undrain db b1")?;
    for change in ["remove db b1", "set db b1 --weight 0"] {
        ensure_refused(cluster.holdfast(&format!("backend {change}")), "no serving backend")?;
    }
    let load = Load::start(&lab, dir, protocol, &haproxy_check())?;

    first.signal("INT")?;
    first.wait(TIMEOUT)?;
    sql(1, "SELECT pg_promote()")?;
    load.wait_for_writes(20)?;
    let lost = load.count_lost("PostgreSQL, switchover", || numbers(1))?;
    ensure!(lost.holdfast == 0, "a planned switchover has lost writes");

    let mut first = start(0)?;
    wait_for_role(&cluster, 0, "writer", false)?;
    load.wait_for_writes(OBSERVED_WRITES)?;
    let lost = load.count_lost("PostgreSQL, return of the former primary", || numbers(1))?;
    ensure!(lost.holdfast == 0, "clients returned to the former primary");
    ensure_refused(cluster.holdfast("backend drain db b2"), "no serving backend")?;
    let mut renamed =
        lab.directors[0].request("GET /v1/groups/db", None, Value::Null)?["spec"].take();
    renamed["backends"][0]["name"] = json!("first");
    let reply = lab.directors[0].request("PUT /v1/groups/db", None, json!({ "spec": renamed }));
    ensure_contains(format!("{reply:?}"), &["may lack confirmed writes"])?;
    first.signal("INT")?;
    first.wait(TIMEOUT)?;

    // The primary keeps running, so only the fence moves the client that keeps its connection.
    let mut third = start_standby(2, 1)?;
    wait_for_role(&cluster, 2, "standby", true)?;
    cluster.holdfast("backend drain db b3")?;
    cluster.holdfast("backend undrain db b3 --timeout 30s")?;
    load.wait_for_writes(20)?;
    load.count_lost("PostgreSQL, no event", || numbers(1))?;
    sql(2, "SELECT pg_promote()")?;
    load.wait_for_writes(OBSERVED_WRITES)?;
    load.count_lost("PostgreSQL, promotion beside a running primary", || numbers(2))?;
    load.wait_for_writes(20)?;
    let lost = load.count_lost("PostgreSQL, after that promotion", || numbers(2))?;
    ensure!(lost.holdfast == 0, "clients stayed with the former primary");
    drop(load);

    // The only remaining writer is a former one. It stays fenced, even after all directors have crashed.
    third.signal("INT")?;
    third.wait(TIMEOUT)?;
    wait_for_role(&cluster, 2, "down", false)?;
    let mut cluster = cluster;
    let crashed = [cluster.kill("d1")?, cluster.kill("d2")?, cluster.kill("d3")?];
    cluster.restart_all(crashed)?;
    wait_for_text(&["it is a former writer"], TIMEOUT, || cluster.holdfast("backend list db"))?;
    wait_for_role(&cluster, 1, "writer", false)?;
    cluster.holdfast("backend drain db b2")?;
    cluster.holdfast("backend undrain db b2")?;
    wait_for_role(&cluster, 1, "writer", true)?;
    second.signal("INT")?;
    lab.down()
}
