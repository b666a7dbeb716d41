//! Starts real servers on a backend machine of a lab.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_test_support::certificates::Certified;
use holdfast_tests::prelude::*;

/// Runs the rest of a command line as an unprivileged user, which PostgreSQL requires.
const UNPRIVILEGED: &str = "setpriv --reuid=nobody --regid=nogroup --clear-groups";

/// The directory of the newest installed PostgreSQL release.
fn postgresql_programs() -> Result<PathBuf> {
    let releases =
        fs::read_dir("/usr/lib/postgresql")?.filter_map(|entry| Some(entry.ok()?.path()));
    let programs = releases.map(|release| release.join("bin"));
    programs
        .filter(|dir| dir.join("postgres").exists())
        .max()
        .context("PostgreSQL is not installed")
}

/// Creates the data directories of both databases in `dir`. This takes some seconds, so it runs in the background.
pub fn create_databases(dir: &Path) -> Result<Background> {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    let script = format!(
        "install -d -o nobody pg && {UNPRIVILEGED} {}/initdb --no-sync --no-locale -A trust -U admin pg \
         && echo 'host all all all scram-sha-256' >>pg/pg_hba.conf \
         && mariadb-install-db --no-defaults --datadir=$PWD/mysql --skip-test-db --skip-name-resolve \
            --innodb-log-file-size=4M",
        postgresql_programs()?.display()
    );
    Background::start(Command::new("sh").args(["-c", &script]).current_dir(dir))
}

/// The first backend machine of a lab.
pub struct Machine<'l> {
    pub lab: &'l Lab,
    /// The directory in which all commands run.
    pub dir: &'l Path,
}

impl Machine<'_> {
    fn shell(&self, line: &str) -> Command {
        let mut command = command_in(self.lab.backend(), "sh");
        command
            .args(["-c", line])
            .env("ADDR", self.lab.backends[0].addr.to_string())
            .current_dir(self.dir);
        command
    }

    /// Runs a shell command, in which `$ADDR` is the machine's address.
    pub fn run(&self, line: &str) -> Result<String> {
        stdout_of(&mut self.shell(line))
    }

    pub fn start(&self, line: &str) -> Result<Background> {
        Background::start(&mut self.shell(&format!("exec {line}")))
    }

    /// Serves the file `www/up` over TLS on port 8443.
    pub fn nginx(&self) -> Result<Background> {
        let identity = Certified::self_signed("other.invalid");
        let (pem, www) = (self.dir.join("server.pem"), self.dir.join("www"));
        fs::write(&pem, identity.pem_with_key())?;
        fs::create_dir(&www)?;
        fs::write(www.join("up"), "hello")?;
        // Server-side includes make nginx send the body in chunks.
        let tls = format!(
            "ssl_certificate {0}; ssl_certificate_key {0}; ssi on; ssi_types *;",
            pem.display()
        );
        web::nginx(self.lab, self.lab.backend(), &www, "8443 ssl", &tls)
    }

    /// Requires a PROXY header on port 7443, followed by TLS with the certificate of [`Machine::nginx`].
    pub fn haproxy(&self) -> Result<Background> {
        let config = "global\n maxconn 50\nfrontend web\n mode http\n timeout client 10s\n \
                      bind :7443 accept-proxy ssl crt server.pem\n monitor-uri /up\n";
        fs::write(self.dir.join("haproxy.cfg"), config)?;
        self.start("haproxy -db -f haproxy.cfg")
    }

    pub fn postgresql(&self) -> Result<Background> {
        // With these settings, even a killed server leaves no shared memory behind.
        self.start(&format!(
            "unshare --ipc {UNPRIVILEGED} {}/postgres -D pg -h $ADDR -k $PWD/pg -c shared_buffers=1MB \
             -c dynamic_shared_memory_type=mmap",
            postgresql_programs()?.display()
        ))
    }

    /// Opens a session that keeps PostgreSQL from finishing its shutdown.
    pub fn postgresql_session(&self) -> Result<Background> {
        let psql = postgresql_programs()?.join("psql");
        let mut session =
            self.start(&format!("{} -XAt -h $PWD/pg -U admin postgres", psql.display()))?;
        session.type_line("select 40 + 2;")?;
        session.wait_for_line(TIMEOUT, |line| (line == "42").then_some(()))?;
        Ok(session)
    }

    /// Starts a MariaDB server that blocks a client after two incomplete handshakes. The server counts them only if it
    /// can resolve the client's address, so it gets a private /etc/hosts.
    pub fn mariadb(&self, client: IpAddr) -> Result<Background> {
        fs::write(self.dir.join("hosts"), format!("127.0.0.1 localhost\n{client} director\n"))?;
        let server = Background::start(&mut self.shell(
            "mount --bind hosts /etc/hosts && exec mariadbd --no-defaults --user=root --datadir=$PWD/mysql \
             --socket=$PWD/mysql.sock --bind-address=$ADDR --max-connect-errors=2 --innodb-log-file-size=4M \
             --innodb-buffer-pool-size=16M",
        ))?;
        eventually("MariaDB starts", TIMEOUT, || self.sql("CREATE USER other IDENTIFIED BY 'x'"))?;
        Ok(server)
    }

    pub fn sql(&self, statement: &str) -> Result<String> {
        ensure!(!statement.contains('"'), "the statement cannot be quoted");
        self.run(&format!("mariadb --no-defaults -NB --socket=mysql.sock -e \"{statement}\""))
    }
}
