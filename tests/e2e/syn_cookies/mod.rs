//! Tests SYN cookies between Linux clients and servers.

mod addresses;
mod comparison;
mod handshakes;
mod options;
pub mod switching;
pub mod testbed;
pub mod transfer;

use holdfast_tests::prelude::*;
use testbed::Testbed;

#[test]
fn cookie_sessions_serve_linux_clients_and_servers() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--proxies", "--families=both"])?;
    let bed = Testbed::new(&lab);
    addresses::server_speaks_first_with_and_without_proxy_header(&bed).context("PROXY")?;
    addresses::toa_names_the_client(&bed).context("TOA")?;
    addresses::http_listener_names_the_client(&bed).context("HTTP")?;
    options::windows_keep_their_size(&bed).context("window scaling")?;
    options::segments_fit_both_ends(&bed).context("MSS")?;
    lab.settle()?;
    handshakes::refusal_resets_or_is_retried(&bed).context("refusal")?;
    handshakes::client_reuses_its_port(&bed).context("port reuse")?;
    handshakes::each_segment_may_reach_another_director(&bed).context("several directors")?;
    handshakes::lost_segments_are_repeated(&bed).context("lost segments")?;
    options::senders_learn_the_path_mtu(&bed).context("path MTU")?;
    transfer::survives_loss_and_failover(&bed, 8).context("transfer")?;
    drop(bed);
    lab.down()
}

/// Transfers so much data that the sequence numbers wrap around in both directions.
#[test]
#[ignore = "transfers 9 GiB, which takes minutes"]
fn long_transfers_survive_loss_and_failover() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    transfer::survives_loss_and_failover(&Testbed::new(&lab), 4_608)?;
    lab.down()
}
