//! Checks a backend that has a configured next hop. Only the packet path uses that hop, so the check is a SYN from a LIP.

use std::net::IpAddr;

use holdfast_director::tables::Route;
use holdfast_schema::cluster::BackendId;

use super::{Answer, Sender, handshake, poll};
use crate::health::failure::Failure;
use crate::health::target::Target;

/// Checks a backend through its next hop `via`. A backend without a full-NAT TCP listener passes while that hop answers
/// address resolution.
pub async fn check(
    sender: &Sender,
    target: &Target,
    via: IpAddr,
    id: BackendId,
) -> Result<(), Failure> {
    let forwarder = sender.forwarder.get().ok_or(Failure::Unverifiable)?;
    // A new backend gets its route with the next tables.
    let is_known = || forwarder.tables().backend(id).map(drop);
    poll(target.timeout(), is_known).await.ok_or(Failure::Unverifiable)?;
    if forwarder.tables().routes().route_to(&target.backend.ip().into()) == Route::Unusable {
        return Err(Failure::Backend(format!("its next hop {via} cannot be reached")));
    }
    let Some(service) = target.translated else { return Ok(()) };
    let answer = handshake(sender, (service, true), id, target.timeout()).await;
    match answer.ok_or(Failure::Unverifiable)? {
        Answer::Accepted => Ok(()),
        Answer::Refused => {
            Err(Failure::Backend(format!("the connection to port {} was refused", service.port)))
        }
        Answer::Silent => Err(Failure::Backend(format!(
            "it does not answer through {via}: let that machine's firewall and network policies admit `lip-pool`"
        ))),
    }
}
