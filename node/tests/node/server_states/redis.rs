//! Tests the check of type `redis`.

use std::net::TcpStream;

use super::*;

const LOGIN: &str = "password-file = 'right'";

fn start(site: &Site, options: &str) -> Server {
    site.start(&format!(
        "redis-server --save '' --rdbcompression no --protected-mode no --requirepass \"$PASSWORD\" --tls-port 6380 \
         --tls-cert-file cert.pem --tls-key-file key.pem --tls-auth-clients no --enable-debug-command yes {options}"
    ))
}

fn call(site: &Site, command: &str) -> String {
    site.run(&format!("REDISCLI_AUTH=$PASSWORD redis-cli -e {command}"))
}

#[test]
fn redis_passes_only_while_it_serves() {
    with_site("redis", 6379, &["redis-server"], async |site| {
        let server = start(site, "");
        call(site, "ACL SETUSER probe on \">$PASSWORD\" +ping");
        let writer = format!("{LOGIN}, writable = true");
        for (keys, expected) in [
            (LOGIN, ""),
            (&writer, ""),
            (&format!("{LOGIN}, user = 'probe'"), ""),
            (&format!("{LOGIN}, tls = true, port = 6380"), ""),
            (&format!("{writer}, user = 'probe'"), "-NOPERM"),
            ("password-file = 'wrong'", "unknown: the reply to AUTH is -WRONGPASS"),
            ("writable = true", "-NOAUTH"),
        ] {
            site.expect(keys, expected).await;
        }
        assert_eq!(call(site, "DBSIZE"), "0", "the check writes nothing");

        for (change, undo, error) in [
            ("REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE", "standby"),
            ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0", "-OOM"),
            (
                "CONFIG SET min-replicas-to-write 1",
                "CONFIG SET min-replicas-to-write 0",
                "-NOREPLICAS",
            ),
        ] {
            call(site, change);
            site.expect(&writer, error).await;
            site.expect(LOGIN, "").await;
            call(site, undo);
        }

        call(site, "CONFIG SET maxclients 3");
        let clients = [0; 4].map(|_| TcpStream::connect((ADDRESS, site.port)).unwrap());
        for keys in ["", LOGIN] {
            site.expect(keys, "max number of clients").await;
        }
        drop(clients);

        call(site, "DEBUG POPULATE 2000 key 1024");
        call(site, "SAVE");
        server.signal(Signal::SIGTERM);
        site.expect(LOGIN, "Connection refused").await;
        let _server =
            start(site, "--key-load-delay 50000 --loading-process-events-interval-bytes 1024");
        site.expect(LOGIN, "-LOADING").await;
        let target = site.target("");
        let outcome = Checker::new(&target, &site.settings).check().await;
        assert!(outcome.result.is_ok() && outcome.warning.unwrap().contains("`password-file`"));
        call(site, "CONFIG SET key-load-delay 0");
        site.expect(LOGIN, "").await;
    });
}

#[test]
fn replica_that_restarts_is_not_promoted() {
    with_site("redis", 6379, &["redis-server"], async |site| {
        let target = site.target(&format!("{LOGIN}, user = 'probe', writable = true"));
        let mut checker = Checker::new(&target, &site.settings);
        let allow_probe =
            || call(site, "ACL SETUSER probe on \">$PASSWORD\" +ping +setrange ~holdfast:check");
        let server = start(site, "");
        allow_probe();
        call(site, "REPLICAOF 127.0.0.1 1");
        assert_reason(&repeat(&mut checker, 1).await, "standby");
        call(site, "REPLICAOF NO ONE");
        assert!(checker.check().await.is_promoted);
        call(site, "REPLICAOF 127.0.0.1 1");
        assert_reason(&repeat(&mut checker, 5).await, "standby");
        drop(server);
        let _server = start(site, "");
        allow_probe();
        let outcome = checker.check().await;
        assert_eq!((outcome.result, outcome.is_promoted), (Ok(()), false));
    });
}

/// The error for an unknown command could reveal the password, because Redis echoes the command's arguments.
#[test]
fn password_in_redis_error_is_not_shown() {
    with_site("redis", 6379, &["redis-server"], async |site| {
        let _server = start(site, "--rename-command AUTH other");
        site.expect(LOGIN, "-ERR unknown command").await;
    });
}

#[test]
fn dialogue_passes_only_the_redis_primary() {
    with_site("tcp", 6379, &["redis-server"], async |site| {
        let _server = start(site, "");
        let steps = |password: &str, negation: &str| {
            format!(
                r#"[[group.health.steps]], send = "AUTH '{password}'\r\n", expect = '+OK', reject-regex = '^-'
                [[group.health.steps]], send = "INFO\r\n", expect-regex = '(?mR)^role:master$', {negation}
                [[group.health.steps]], send = "QUIT\r\n", expect = '+OK'"#
            )
        };
        let primary = steps(PASSWORD, "reject = 'role:slave'");
        site.expect(&primary, "").await;
        site.expect(&steps("other", ""), "step 1: the reply contains a match for '^-'").await;
        call(site, "REPLICAOF 127.0.0.1 1");
        site.expect(&primary, "step 2: the reply contains \"role:slave\"").await;
        let hasty = format!("{HASTY}, {}", steps(PASSWORD, ""));
        site.expect(&hasty, "step 2: no expected answer within 100 ms; received").await;
    });
}
