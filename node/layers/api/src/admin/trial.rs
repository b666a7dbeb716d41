//! Derives *trials*: single checks that connect as a change would make the clients' traffic connect. A backend's regular
//! check cannot show that such a change works, because it may omit TLS or the PROXY header. This module does no I/O.

use holdfast_node_backends::health::proxy::HeaderPolicy;
use holdfast_node_backends::health::target::{GroupTargets, Target};
use holdfast_schema::cluster::{ClusterState, Group};
use holdfast_schema::config::{
    BackendSpec, CheckType, HealthCheck, Keys, ListenerProtocol, ListenerSpec,
};

const TLS_KEYS: [&str; 5] =
    ["backend-tls", "backend-ca", "backend-server-name", "backend-sni", "backend-certificate"];

pub struct Trial {
    pub target: Target,
    /// How the trial differs from the regular check, for the message of a failure.
    pub difference: &'static str,
}

/// The trial of a backend whose listeners begin to send a PROXY header.
pub fn with_header(before: &Target, after: &Target) -> Option<Trial> {
    let HeaderPolicy::Expected(version) = after.header else { return None };
    (before.header.version() != Some(version)).then(|| Trial {
        target: Target { header: HeaderPolicy::Always(version), ..after.clone() },
        difference: "with a PROXY header",
    })
}

/// If the group `new` enables or changes TLS, returns a copy whose check performs the proxies' handshake.
pub fn tls_group(cluster: &ClusterState, old: &Group, new: &Group) -> Option<Group> {
    let spec = &new.spec;
    let sends_requests = |listener: &ListenerSpec| {
        matches!(listener.protocol, ListenerProtocol::Http | ListenerProtocol::Https)
    };
    if !spec.backend_tls
        || TLS_KEYS.iter().all(|key| spec.same(&old.spec, key))
        || !cluster.spec.listeners_of(&spec.name).into_iter().any(sends_requests)
    {
        return None;
    }
    // The hosts of future requests are unknown, so any name is accepted in their place.
    let by_host = spec.sends_host_as_server_name();
    let mut group = new.clone();
    group.spec.health.also.clear();
    group.spec.health.check = HealthCheck {
        kind: CheckType::Tcp,
        tls: true,
        ca: spec.backend_ca.clone(),
        server_name: if by_host { Some("*".to_owned()) } else { spec.backend_server_name.clone() },
        host: spec.health.check.host.clone().filter(|_| by_host),
        ..Default::default()
    };
    Some(group)
}

/// The trial of a backend of a [`tls_group`].
pub fn with_tls(targets: &mut GroupTargets<'_>, backend: &BackendSpec) -> Option<Trial> {
    let target = targets.target(&BackendSpec { health: Default::default(), ..backend.clone() })?;
    Some(Trial { target, difference: "with the group's TLS settings" })
}
