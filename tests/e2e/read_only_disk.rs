//! Tests a pair behind a router whose voter restarts with a read-only disk. Both directors then lower their preference,
//! but only the partner has the sessions.

use holdfast_admin::Announcement;
use holdfast_tests::prelude::*;

const CONNECTIONS: usize = 20;

fn start_with_read_only_disk(director: &Director) -> Result<Background> {
    director.wait_for_exit()?;
    let daemon = director.daemon_command(None);
    let mut command = std::process::Command::new("unshare");
    command.args(["--mount", "sh", "-c", r#"mount --bind -o ro "$0" "$0" && exec "$@""#]);
    command.arg(director.file("data")).arg(daemon.get_program()).args(daemon.get_args());
    Background::start(&mut command)
}

#[test]
fn director_without_store_serves_only_as_a_last_resort() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let to = lab.front(7);
    lab.listen("bytes", to, lab.echo(0, 7007)?, "")?;
    cluster.wait_until_served()?;
    cluster.wait_until_protected()?;
    let connect = || net::connect_echo(lab.client(), to, TIMEOUT);
    let connections = (0..CONNECTIONS).map(|_| connect()).collect::<Result<Vec<_>>>()?;
    cluster.wait_until_replicated("bytes")?;

    let voter = cluster.kill(&cluster.leader()?)?;
    let daemon = start_with_read_only_disk(&voter)?;
    let partner = cluster.live()[0].clone();
    for director in [&voter, &partner] {
        eventually("the director lowers its preference", TIMEOUT, || {
            let announcement = director.node(&director.id)?.announcement;
            ensure!(announcement == Some(Announcement::Worse), "{announcement:?}");
            Ok(())
        })?;
    }
    cluster.wait_until_routed(to.ip())?;
    for connection in &connections {
        net::echo(connection, 1)?;
    }

    cluster.kill(&partner.id)?;
    eventually("the last director serves", TIMEOUT, connect)?;
    drop((daemon, cluster));
    lab.down()
}
