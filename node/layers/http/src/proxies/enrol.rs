//! Handles a proxy's request for enrolment.
//!
//! Proxies are stored outside the configuration, so `holdfast apply` cannot remove them. A proxy and the directors pin
//! each other's public keys. Certificates from the cluster's CA would expire, `cluster rotate-ca` would invalidate
//! them, and removal would need a revocation list.
//!
//! Each proxy connects to every director. With only one connection, directors would have to relay reports, and proxies
//! would have to fail over.

use std::sync::Arc;
use std::time::Duration;

use holdfast_node_os::clock::unix_ms;
use holdfast_schema::cluster::{
    ClusterState, ControlCommand, ControlOutcome, Proxy, ProxyCommand, Refusal, RefusalCode,
};
use holdfast_schema::proxy::{DirectorMessage, Enrolment};
use holdfast_state_store::control::proxies::check_token;
use holdfast_state_store::pki::{Fingerprint, sha256};

use super::Proxies;
use super::{Event, unsupported_key};

/// The time limit for the command to the cluster.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long this director may lag behind the director that issued the token, or that committed the enrolment.
const LAG: Duration = Duration::from_secs(1);

/// What to do with a valid request.
#[derive(PartialEq, Debug)]
enum Admission {
    Propose,
    /// The proxy is already enrolled, and did not receive the reply.
    Repeated,
}

/// Enrols the proxy that has presented `key`, and returns the reply.
pub async fn enrol(proxies: &Proxies, request: &Enrolment, key: Fingerprint) -> DirectorMessage {
    let reply = attempt(proxies, request, key).await;
    let enrolled = matches!(reply, DirectorMessage::Enrolled { .. });
    proxies.count(if enrolled { Event::Enrolled } else { Event::Refused });
    reply
}

async fn attempt(proxies: &Proxies, request: &Enrolment, key: Fingerprint) -> DirectorMessage {
    let Enrolment { name, address, status_port, .. } = request.clone();
    let proxy = Proxy { address, status_port, key_fingerprint: key, drain: None };
    let admit = |cluster: &ClusterState| admit(cluster, request, &proxy, unix_ms() / 1_000);
    let refused = |Refusal { message, hint, .. }| {
        // Without a leader, this director may not have received the token.
        DirectorMessage::Refused { message, hint, retry: !proxies.node.has_leader() }
    };
    let unavailable = |message| DirectorMessage::Refused {
        message,
        hint: "check `holdfast status`, and try again with the same token".to_owned(),
        retry: true,
    };
    let Some(cluster) = state_after(proxies, |cluster| admit(cluster).is_ok()).await else {
        return unavailable("the director belongs to no cluster".to_owned());
    };
    let mut failure = None;
    match admit(&cluster) {
        Err(refusal) => return refused(refusal),
        Ok(Admission::Repeated) => {}
        Ok(Admission::Propose) => {
            let secret_hash = sha256(request.secret.0.as_bytes());
            let command = ProxyCommand::Enrol { name, secret_hash, proxy: proxy.clone() };
            failure = match proxies
                .node
                .store
                .control(ControlCommand::Proxy(command), COMMAND_TIMEOUT)
                .await
            {
                Ok(ControlOutcome::Done { .. }) => None,
                Ok(ControlOutcome::Refused(refusal)) => Some(refused(refusal)),
                Err(error) => Some(unavailable(error.to_string())),
            };
        }
    }
    // The state decides, because an earlier attempt of the same proxy may have used the token in the meantime.
    let is_enrolled = |cluster: &ClusterState| admit(cluster) == Ok(Admission::Repeated);
    match state_after(proxies, is_enrolled).await.filter(|cluster| is_enrolled(cluster)) {
        Some(cluster) => {
            tracing::info!(proxy = request.name, %address, "a proxy has enrolled");
            let (directors, position) = (cluster.director_contacts(), cluster.position());
            DirectorMessage::Enrolled { directors, position }
        }
        None => failure
            .unwrap_or_else(|| unavailable("the director lags behind its cluster".to_owned())),
    }
}

/// The cluster's state as soon as it meets the condition, or else after [`LAG`].
async fn state_after(
    proxies: &Proxies,
    condition: impl Fn(&ClusterState) -> bool,
) -> Option<Arc<ClusterState>> {
    let mut updates = proxies.node.store.cluster();
    let met = updates.wait_for(|cluster| cluster.as_deref().is_some_and(&condition));
    drop(tokio::time::timeout(LAG, met).await);
    proxies.node.cluster()
}

/// Validates a request before anything is proposed, so that a client without a token cannot write to the Raft log.
fn admit(
    cluster: &ClusterState,
    request: &Enrolment,
    proxy: &Proxy,
    now_s: u64,
) -> Result<Admission, Refusal> {
    let name = &request.name;
    // Refusals repeat the name, so its length must be limited first.
    if holdfast_schema::config::check_name(name).is_err() {
        return Err(Refusal {
            code: RefusalCode::Invalid,
            message: "the token does not contain a valid name".to_owned(),
            hint: "issue a new token with `holdfast proxy add`".to_owned(),
        });
    }
    let slot = match check_token(cluster, name, &sha256(request.secret.0.as_bytes())) {
        Ok(slot) => slot,
        Err(refusal) => {
            let known = cluster.proxies.enrolled.get(name);
            let is_same =
                known.is_some_and(|known| Proxy { drain: None, ..known.clone() } == *proxy);
            return if is_same { Ok(Admission::Repeated) } else { Err(refusal) };
        }
    };
    if now_s >= slot.expires_at_s {
        return Err(Refusal {
            code: RefusalCode::NotAllowed,
            message: format!(
                "the token for proxy {name} expired {} s ago",
                now_s - slot.expires_at_s
            ),
            hint: format!("issue a new token with `holdfast proxy add {name}`"),
        });
    }
    match unsupported_key(&cluster.spec, request.key_level) {
        Some(key) => Err(Refusal {
            code: RefusalCode::Unsupported,
            message: format!("{key} is not supported by proxy {name}"),
            hint: "install the directors' release of holdfast-proxy, and enrol it again".to_owned(),
        }),
        None => Ok(Admission::Propose),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::with_proxies as cluster;
    use holdfast_schema::cluster::JoinSlot;
    use holdfast_schema::proxy::Secret;

    use super::*;

    #[test]
    fn only_a_valid_token_or_the_same_proxy_is_admitted() {
        let mut cluster = cluster();
        let slot = JoinSlot { secret_hash: sha256(b"right"), expires_at_s: 100 };
        cluster.proxies.tokens.insert("p3".to_owned(), slot);
        let (p1, p2) = (&cluster.proxies.enrolled["p1"], &cluster.proxies.enrolled["p2"]);
        let result = |name: &str, secret: &str, proxy: &Proxy, key_level, now_s| {
            let (name, secret) = (name.to_owned(), Secret(secret.to_owned()));
            let request =
                Enrolment { name, secret, address: proxy.address, status_port: 1, key_level };
            admit(&cluster, &request, proxy, now_s).map_err(|refusal| refusal.message)
        };
        assert_eq!(result("p3", "right", p1, 5, 99), Ok(Admission::Propose));
        assert!(result("p3", "right", p1, 5, 107).unwrap_err().contains("expired 7 s ago"));
        assert!(result("p3", "wrong", p1, 5, 99).unwrap_err().contains("is wrong"));
        assert!(
            result("p3", "right", p1, 4, 99).unwrap_err().contains("not supported by proxy p3")
        );
        assert!(result(&"p".repeat(9_000), "right", p1, 5, 99).unwrap_err().len() < 99);
        assert_eq!(result("p1", "used", p1, 5, 99), Ok(Admission::Repeated));
        assert!(result("p1", "used", p2, 5, 99).unwrap_err().contains("used already"));
    }
}
