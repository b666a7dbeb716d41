//! Changes the primary of real databases under steady writes, and counts the confirmed writes that the new primary
//! lacks. Other clients write through haproxy at the same time, for comparison. The checks have their default timing.

mod postgresql;
mod redis;

use std::collections::BTreeSet;
use std::io::BufReader;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use holdfast_tests::numbered::paced;
use holdfast_tests::prelude::*;

use super::front;

const WRITES_PER_SECOND: u32 = 20;

/// The number of writes that each client makes after an event. They take longer than any check needs to react.
const OBSERVED_WRITES: usize = 200;

/// The port at which haproxy listens on the loopback interface of the third backend machine.
const HAPROXY_PORT: u16 = 7000;

type Session = BufReader<TcpStream>;

/// The client's side of a database's protocol.
#[derive(Clone, Copy)]
struct Protocol {
    port: u16,
    log_in: fn(&mut Session) -> Result<()>,
    /// Stores a number, and succeeds only if the server confirms that.
    write: fn(&mut Session, u64) -> Result<()>,
}

/// The numbers whose writes one client saw confirmed. The client stops when this value is dropped.
type Confirmed = Arc<Mutex<Vec<u64>>>;

/// Starts a client, which reconnects after each error, and after `writes_per_session` writes.
fn start_client(
    netns: &str,
    to: SocketAddr,
    protocol: Protocol,
    writes_per_session: u32,
) -> Confirmed {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let confirmed = Confirmed::default();
    let shared: Weak<Mutex<Vec<u64>>> = Arc::downgrade(&confirmed);
    let netns = netns.to_owned();
    std::thread::spawn(move || {
        let session = || -> Result<()> {
            let stream = TcpStream::connect_timeout(&to, Duration::from_secs(1))?;
            stream.set_read_timeout(Some(Duration::from_secs(5)))?;
            let mut session = BufReader::new(stream);
            (protocol.log_in)(&mut session)?;
            for _ in paced(writes_per_session, WRITES_PER_SECOND) {
                let number = NEXT.fetch_add(1, Relaxed);
                (protocol.write)(&mut session, number)?;
                shared.upgrade().context("the test has ended")?.lock().unwrap().push(number);
            }
            Ok(())
        };
        while shared.strong_count() > 0 {
            in_netns(&netns, session).ok();
            std::thread::sleep(Duration::from_secs(1) / WRITES_PER_SECOND);
        }
    });
    confirmed
}

/// For each balancer, one client that keeps its connection, and one that replaces it regularly.
struct Load {
    holdfast: [Confirmed; 2],
    haproxy: [Confirmed; 2],
    _haproxy: Background,
}

/// The numbers of confirmed writes that were lost behind each balancer.
struct Lost {
    holdfast: usize,
    haproxy: usize,
}

impl Load {
    /// `check` holds haproxy's lines for the check.
    fn start(lab: &Lab, dir: &Path, protocol: Protocol, check: &str) -> Result<Load> {
        let mut config = format!(
            "global\n maxconn 100\nlisten db\n bind 127.0.0.1:{HAPROXY_PORT}\n timeout connect 4s\n timeout client 30m\n \
             timeout server 30m\n{check}\n"
        );
        for index in 0..3 {
            config += &format!(" server b{index} {} check\n", lab.server(index, protocol.port));
        }
        std::fs::write(dir.join("haproxy.cfg"), config)?;
        let machine = &lab.backends[2].netns;
        let haproxy = Background::start(
            command_in(machine, "haproxy").args(["-db", "-f", "haproxy.cfg"]).current_dir(dir),
        )?;
        let clients = |netns: &str, to: SocketAddr| {
            [u32::MAX, 5].map(|writes| start_client(netns, to, protocol, writes))
        };
        let load = Load {
            holdfast: clients(lab.client(), front(protocol.port)),
            haproxy: clients(machine, ([127, 0, 0, 1], HAPROXY_PORT).into()),
            _haproxy: haproxy,
        };
        load.wait_for_writes(20)?;
        Ok(load)
    }

    /// Waits until each client has made this many further writes.
    fn wait_for_writes(&self, count: usize) -> Result<()> {
        let counts = || {
            Vec::from_iter(
                self.holdfast.iter().chain(&self.haproxy).map(|c| c.lock().unwrap().len()),
            )
        };
        let before = counts();
        eventually("all clients write", 2 * TIMEOUT, || {
            let now = counts();
            ensure!(
                now.iter().zip(&before).all(|(now, before)| *now >= before + count),
                "{before:?}, {now:?}"
            );
            Ok(())
        })
    }

    /// Counts and forgets the confirmed writes. `stored` lists the numbers on the primary.
    fn count_lost(&self, event: &str, stored: impl FnOnce() -> Result<String>) -> Result<Lost> {
        let take = |clients: &[Confirmed; 2]| {
            Vec::from_iter(
                clients.iter().flat_map(|client| std::mem::take(&mut *client.lock().unwrap())),
            )
        };
        let confirmed = [take(&self.holdfast), take(&self.haproxy)];
        let stored: BTreeSet<u64> =
            stored()?.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        let [holdfast, haproxy] =
            confirmed.each_ref().map(|all| all.iter().filter(|n| !stored.contains(n)).count());
        println!(
            "figure: {event}: {holdfast} of {} confirmed writes are lost, and {haproxy} of {} with haproxy",
            confirmed[0].len(),
            confirmed[1].len()
        );
        Ok(Lost { holdfast, haproxy })
    }
}

/// Waits until `backend list` shows a backend with this role and health.
fn wait_for_role(cluster: &Cluster, index: usize, role: &str, healthy: bool) -> Result<()> {
    eventually(&format!("backend {index} is a {role}"), TIMEOUT, || {
        let backend = &cluster.holdfast("backend list db")?["backends"][index];
        ensure!(backend["role"] == role && backend["healthy"] == healthy, "{backend}");
        Ok(())
    })
}
