//! Tests the check of type `postgresql`.

use std::io::Write;

use super::*;

const LOGIN: &str = "user = 'probe', password-file = 'right'";

/// Runs the rest of a command line as an unprivileged user, which PostgreSQL requires.
const UNPRIVILEGED: &str = "setpriv --reuid=nobody --regid=nogroup --clear-groups --pdeathsig KILL";

/// The folder of the newest installed release.
const PROGRAMS: &str = "$(dirname $(ls -v /usr/lib/postgresql/*/bin/postgres | tail -1))";

const ACCESS: &str = "local all all trust\nhost all open all trust\nhost all old all md5\nhost all plain all password\n\
                      hostssl all clear all reject\n\
                      hostnossl all secure all reject\nhost all all all scram-sha-256\n";

/// Starts a server that allows three connections from ordinary users. Even if it is killed, it leaves no shared memory
/// behind.
fn start(site: &Site, options: &str) -> Server {
    site.start(&format!(
        "unshare --ipc {UNPRIVILEGED} {PROGRAMS}/postgres -D pg -h {ADDRESS} -k $PWD/pg -F -c shared_buffers=1MB \
         -c dynamic_shared_memory_type=mmap -c max_connections=8 -c superuser_reserved_connections=5 -c ssl=on \
         -c shared_preload_libraries=auth_delay {options}"
    ))
}

fn psql(user: &str) -> String {
    format!(
        "env PGCLIENTENCODING=UTF8 {PROGRAMS}/psql -X -v ON_ERROR_STOP=1 -h $PWD/pg -U {user} postgres"
    )
}

fn sql(site: &Site, statements: &[&str]) {
    let options: String = statements.iter().map(|text| format!(" -c \"{text}\"")).collect();
    site.run(&(psql("admin") + &options));
}

#[test]
fn postgresql_passes_only_while_it_serves_and_is_not_harmed() {
    with_site("postgresql", 5432, &["pg_ctlcluster", "nft"], async |site| {
        site.run(&format!(
            "install -d -o nobody pg && {UNPRIVILEGED} {PROGRAMS}/initdb --no-sync --no-locale -E UTF8 -U admin pg \
             && install -o nobody -m 600 cert.pem pg/server.crt && install -o nobody -m 600 key.pem pg/server.key"
        ));
        site.write("pg/pg_hba.conf", ACCESS);
        let mut server = start(site, "");
        passwords_and_tls(site).await;
        delayed_logins_hold_two_slots(site).await;

        let mut clients: Vec<Server> = (0..3).map(|_| session(site)).collect();
        site.expect(LOGIN, "53300: too many connections").await;
        site.expect("user = 'open'", "PostgreSQL error 53300").await;
        clients.truncate(1);
        site.expect(LOGIN, "").await;

        // The remaining client keeps the server from finishing its shutdown.
        server.signal(Signal::SIGTERM);
        for keys in ["", LOGIN] {
            site.expect(keys, "the database system is shutting down").await;
        }
        drop(clients);
        server.0.wait().unwrap();

        site.write("pg/standby.signal", "");
        let mut server = start(site, "-c hot_standby=off");
        for keys in ["", LOGIN] {
            site.expect(keys, "PostgreSQL error 57P03").await;
        }
        server.signal(Signal::SIGINT);
        server.0.wait().unwrap();

        let (mut server, writer) = (start(site, ""), format!("{LOGIN}, writable = true"));
        site.expect(&writer, "standby").await;
        site.expect(LOGIN, "").await;
        sql(site, &["SELECT pg_promote()"]);
        site.expect(&writer, "").await;
        server.signal(Signal::SIGQUIT);
        server.0.wait().unwrap();
    });
}

/// Opens a session of an ordinary user.
fn session(site: &Site) -> Server {
    let mut client = site.start(&format!("sh -c 'until {}; do :; done'", psql("open")));
    client.0.stdin.as_mut().unwrap().write_all(b"\\! touch connected\n").unwrap();
    site.run("rm connected");
    client
}

async fn passwords_and_tls(site: &Site) {
    let create = |user| format!("CREATE USER {user} PASSWORD '$PASSWORD'");
    let [probe, plain, secure, old] = ["probe", "plain", "secure", "old"].map(create);
    sql(
        site,
        &[&probe, &plain, &secure, "SET password_encryption = md5", &old, "CREATE USER open"],
    );
    sql(site, &[&create("clear")]);
    site.expect("user = 'clear', password-file = 'right', starttls = true", "28000").await;
    let plain = "user = 'plain', password-file = 'right'";
    site.expect(plain, "unknown: the server needs the password itself").await;
    site.expect(&format!("{plain}, unverified-password = true"), "").await;
    for user in ["probe", "secure", "old", "clear"] {
        site.expect(&format!("user = '{user}', password-file = 'right', writable = true"), "")
            .await;
    }
    for keys in ["", "user = 'secure'", "starttls = true"] {
        site.expect(keys, "").await;
    }
    site.expect("user = 'probe', writable = true", "set health `password-file`").await;
    site.expect(&format!("{LOGIN}, database = 'absent'"), "the database does not exist").await;
    let target = site.target("user = 'probe', password-file = 'wrong'");
    assert_reason(
        &repeat(&mut Checker::new(&target, &site.settings), 5).await,
        "unknown: PostgreSQL error 28P01",
    );
    assert_eq!(site.run("grep -c 'password authentication failed' log"), "1");
}

/// Tests that delayed logins occupy at most two of the server's connections. Such logins could pile up, because
/// PostgreSQL's `auth_delay` holds a connection even if the client disconnects without sending a password.
async fn delayed_logins_hold_two_slots(site: &Site) {
    let set_delay = |value: &str| {
        let set = format!("ALTER SYSTEM SET auth_delay.milliseconds = '{value}'");
        sql(site, &[&set, "SELECT pg_reload_conf()"]);
        site.run(&format!("{} -c 'SHOW auth_delay.milliseconds' | grep {value}", psql("admin")));
    };
    set_delay("10min");
    let target = site.target(HASTY);
    let mut checker = Checker::new(&target, &site.settings);
    repeat(&mut checker, 10).await;
    assert!((1..=2).contains(&site.open_connections()));
    // Drop all packets, as if the server's machine had vanished. The checker must then stop waiting for the connection
    // to close.
    site.run(
        "nft 'add table t; add chain t c { type filter hook input priority 0; policy drop; }'",
    );
    tokio::time::timeout(DEADLINE, checker.finish()).await.expect("the connection ends");
    site.run("nft delete table t");
    site.expect(LOGIN, "").await;
    set_delay("0");
    // Kill the server processes of the delayed connections, so that they do not wait out their delay.
    site.run("for pid in $(ss -Htnp state close-wait | grep -o 'pid=[0-9]*' | cut -d= -f2); do kill $pid; done");
}
