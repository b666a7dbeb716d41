//! Gives stored items the explicit values that they need in order to keep working after a switch of the format.

use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::Value;
use holdfast_schema::format::Format;

use super::{CommandResult, configure, revisions};

/// Creates a revision if an item needs a value. From format 12, a check withholds its password from an unverified
/// server. No replica can know whether a server needs the password itself, so each stored check keeps its permission.
/// Likewise, proxies verify the backends' certificates from format 12, but a stored group may depend on their not doing so.
pub(super) fn prepare_format(cluster: &mut ClusterState, to: Format) -> CommandResult {
    if cluster.format >= Format::TWELFTH || to < Format::TWELFTH {
        return Ok(None);
    }
    let mut spec = cluster.spec.clone();
    for group in &mut spec.groups {
        group.backend_unverified |= group.trusts_system_cas();
        group.health.check.unverified_password |= group.health.check.withholds_password();
        for index in 0..group.backends.len() {
            if group.health_of(&group.backends[index]).check.withholds_password() {
                group.backends[index]
                    .health
                    .insert("unverified-password".into(), Value::Bool(true));
            }
        }
    }
    if spec == cluster.spec {
        return Ok(None);
    }
    revisions::require_none_pending(cluster)?;
    configure::configure(cluster, cluster.revision, &spec)
}
