//! Tests the check of type `mysql` against MariaDB.

use std::io::Read;
use std::net::TcpStream;

use holdfast_node_backends::health::proxy::{HeaderPolicy, Version};

use super::*;

const LOGIN: &str = "user = 'probe', password-file = 'right'";

/// The size of the server's log and cache.
const SMALL: &str = "--innodb-log-file-size=4M --innodb-buffer-pool-size=16M";

/// Starts a server that blocks a host after three incomplete handshakes, and an account after three wrong passwords. It
/// counts handshakes only if it can resolve the client's address, so it gets a private /etc/hosts. It does not finish
/// starting until the FIFO `init` has been written.
fn start(site: &Site) -> Server {
    site.write("hosts", &format!("127.0.0.1 localhost\n{ADDRESS} director\n"));
    site.run(&format!(
        "mariadb-install-db --no-defaults --datadir=$PWD/data --skip-test-db --skip-name-resolve {SMALL} && mkfifo init"
    ));
    site.start(&format!(
        "unshare --mount sh -c 'mount --bind hosts /etc/hosts && exec mariadbd --no-defaults --datadir=$PWD/data \
         --user=root --socket=$PWD/socket --init-file=$PWD/init --ssl-cert=$PWD/cert.pem --ssl-key=$PWD/key.pem {SMALL} \
         --max-connect-errors=3 --max-password-errors=3 --max-connections=10 --connect-timeout=600 \
         --plugin-load-add=auth_ed25519'"
    ))
}

fn sql(site: &Site, statements: &str) {
    site.run(&format!(
        "mariadb --no-defaults --default-character-set=utf8 -S socket -e \"{statements}\""
    ));
}

/// Connects until the server sends its greeting. An earlier check may keep a slot for a moment after it has ended.
fn occupy_slot(site: &Site) -> TcpStream {
    const GREETING: u8 = 10;
    retry(DEADLINE, || {
        let mut stream = TcpStream::connect(("127.0.0.1", site.port)).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        let mut start = [0; 5];
        match stream.read_exact(&mut start) {
            Ok(()) if start[4] == GREETING => Ok(stream),
            result => Err(format!("no greeting: {result:?}, {start:?}")),
        }
    })
}

#[test]
fn mariadb_passes_only_while_it_serves_and_is_not_harmed() {
    with_site("mysql", 3306, &["mariadbd"], async |site| {
        let server = start(site);
        site.wait_for_port();
        let target = site.target(HASTY);
        let mut checker = Checker::new(&target, &site.settings);
        assert_reason(&repeat(&mut checker, 6).await, "no answer within 100 ms");
        site.write("init", "DO 1;\n");
        sql(site, "CREATE USER probe IDENTIFIED BY '$PASSWORD'; CREATE USER open");
        checker.finish().await;
        let reason = repeat(&mut Checker::new(&site.target(""), &site.settings), 5).await;
        assert_reason(&reason, "");

        passwords_and_tls(site).await;
        host_is_not_blocked(site).await;

        let writer = format!("{LOGIN}, writable = true");
        site.expect(&writer, "").await;
        sql(site, "SET GLOBAL tx_read_only = 1");
        site.expect(&writer, "standby").await;
        sql(site, "SET GLOBAL tx_read_only = 0; SET GLOBAL read_only = 1");
        site.expect(&writer, "standby").await;
        site.expect(LOGIN, "").await;

        // Fill all connection slots. The server still sends its greeting to one client beyond `max_connections`,
        // because that client may be an administrator.
        let mut clients: Vec<TcpStream> = (0..10).map(|_| occupy_slot(site)).collect();
        site.expect(LOGIN, "MySQL error 1040: too many connections").await;
        site.expect("user = 'open'", "MySQL error 1040").await;
        clients.push(occupy_slot(site));
        site.expect("", "MySQL error 1040").await;
        drop(clients);
        site.expect(LOGIN, "").await;

        server.signal(Signal::SIGTERM);
        site.expect(LOGIN, "Connection refused").await;
    });
}

async fn passwords_and_tls(site: &Site) {
    site.expect(LOGIN, "").await;
    site.expect("user = 'probe'", "MySQL error 1045: \"Access denied").await;
    let target = site.target("user = 'probe', password-file = 'rotated'");
    let mut checker = Checker::new(&target, &site.settings);
    site.run("cp wrong rotated");
    assert_reason(
        &repeat(&mut checker, 10).await,
        "unknown: MySQL error 1045: access denied; the next login is in",
    );
    site.run("cp right rotated");
    assert_reason(&repeat(&mut checker, 1).await, "");

    sql(site, "SET GLOBAL require_secure_transport = 1");
    site.expect("user = 'open'", "MySQL error").await;
    for keys in ["", LOGIN, "user = 'open', starttls = true"] {
        site.expect(keys, "").await;
    }
    sql(site, "SET GLOBAL require_secure_transport = 0");
}

async fn host_is_not_blocked(site: &Site) {
    sql(site, "CREATE USER curve IDENTIFIED VIA ed25519 USING PASSWORD('x')");
    // These checks must not get the host blocked. With ed25519, MariaDB counts an empty authentication reply as an
    // incomplete handshake, and it blocks hosts after repeated incomplete handshakes. The check must send a non-empty
    // reply, which counts as a wrong password and blocks only the account.
    for _ in 0..4 {
        let target = site.target("user = 'curve'");
        assert_reason(&repeat(&mut Checker::new(&target, &site.settings), 6).await, "error 1045");
        sql(site, "ALTER USER curve ACCOUNT UNLOCK");
    }
    site.expect("user = 'curve', password-file = 'right'", "does not support the account's").await;

    // The server refuses PROXY headers from this address. Checks that send them must not get the host blocked either.
    for (keys, expected) in [("user = 'probe'", "MySQL error 1045"), ("", "")] {
        site.expect(LOGIN, "").await;
        let target = Target { header: HeaderPolicy::Expected(Version::V2), ..site.target(keys) };
        assert_reason(&repeat(&mut Checker::new(&target, &site.settings), 6).await, expected);
    }
}
