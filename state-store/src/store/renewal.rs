//! Renews this director's certificate. The CA's key is part of the state of the control group, a Raft group that is
//! replicated to every director. Each director therefore signs its own new certificate, without needing a leader, a
//! quorum or an operator.
//!
//! Directors authenticate each other by the public keys in the member list, and ignore validity dates.

use std::sync::Weak;
use std::time::{Duration, SystemTime};

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, ControlOutcome, Refusal, RefusalCode,
};

use super::machines::stored_record;
use super::member::Member;
use super::{Shared, Store};
use crate::codec::disk::Identity;
use crate::control;
use crate::error::StoreError;
use crate::pki::{self, Authority, ClusterId, DirectorKey, PkiError, inspect_pem};
use crate::storage::{Database, identity};

/// How often a director checks its certificate. Polling is used instead of a timer for the renewal date, because the
/// system clock can be changed at any time.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a new certificate chain if the current chain is due for renewal or was signed by another CA. Returns `None`
/// while the CA's key has not been loaded from the control log, and on a tie-breaker, which lacks that key.
fn renew_if_due(
    identity: &Identity,
    cluster: &ClusterState,
    ca_key: &str,
    now: SystemTime,
) -> Result<Option<String>, PkiError> {
    if ca_key.is_empty() || crate::sealing::is_sealed(cluster) {
        return Ok(None);
    }
    let authority = Authority::load(&cluster.ca_certificate, ca_key, identity.cluster_id.parse()?)?;
    let key = DirectorKey::from_pem(&identity.key_pem)?;
    let certified = pki::Identity::new(&key, &identity.chain_pem)?;
    let same = certified.authority_fingerprint() == authority.fingerprint();
    if same && !certified.renewal_due(now) {
        return Ok(None);
    }
    Ok(Some(authority.sign(&key.request()?, identity.director, now)?.chain_pem))
}

/// Renews the certificate before the first connection, using the CA stored on disk. This lets a director rejoin even
/// after a year offline.
pub(super) fn at_start(db: &Database, identity: &mut Identity) -> Result<(), StoreError> {
    let Some(record) = stored_record(db)? else { return Ok(()) };
    let (cluster, now) = (&record.cluster, SystemTime::now());
    let chain = renew_if_due(identity, cluster, &cluster.ca_key, now).map_err(|e| db.corrupt(e))?;
    if let Some(chain_pem) = chain {
        identity.chain_pem = chain_pem;
        identity::write(db, identity)?;
        tracing::info!("this director's certificate was renewed");
    }
    Ok(())
}

/// Checks the certificate periodically, and whenever the cluster's CA changes.
pub(super) async fn run(shared: Weak<Shared>, member: Weak<Member>) {
    let Some(mut updates) = shared.upgrade().map(|shared| shared.published.subscribe()) else {
        return;
    };
    let mut failed = None;
    loop {
        let (Some(shared), Some(me)) = (shared.upgrade(), member.upgrade()) else { return };
        let view = shared.published.view();
        let result = view.as_ref().map_or(Ok(false), |view| {
            me.renew(|identity| {
                renew_if_due(identity, &view.cluster, &view.ca_key, SystemTime::now())
            })
        });
        drop((shared, me));
        let failure = result.as_ref().err().map(ToString::to_string);
        match &failure {
            Some(reason) if failed != failure => {
                tracing::error!(reason, "failed to renew this director's certificate; will retry");
            }
            None if matches!(result, Ok(true)) => {
                tracing::info!("this director's certificate was renewed");
            }
            _ => {}
        }
        failed = failure;
        let seen = view.map(|view| view.cluster.ca_certificate.clone());
        let ca_changed = updates
            .wait_for(|cluster| cluster.as_ref().map(|c| &c.ca_certificate) != seen.as_ref());
        if let Ok(Err(_)) = tokio::time::timeout(CHECK_INTERVAL, ca_changed).await {
            return;
        }
    }
}

impl Store {
    /// The expiry time of this director's certificate, in Unix seconds.
    pub fn certificate_expiry_s(&self) -> Option<i64> {
        self.shared.member().and_then(|member| member.certificate_expiry_s())
    }

    /// The cluster's CA from the control log, used to issue certificates for backends.
    pub fn authority(&self) -> Result<Authority, StoreError> {
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        if view.ca_key.is_empty() {
            return Err(StoreError::Refused(Refusal {
                code: RefusalCode::NotAllowed,
                message: "this director has not read the cluster's log since it started".to_owned(),
                hint: "try again in a few seconds, or use another director".to_owned(),
            }));
        }
        let load = |id: ClusterId| Authority::load(&view.cluster.ca_certificate, &view.ca_key, id);
        let loaded = view.cluster.cluster_id.parse().and_then(load);
        loaded.map_err(|e: PkiError| self.shared.control_db.corrupt(e))
    }

    /// Replaces the cluster's CA. Each director renews its certificate as soon as it applies the change. Returns the
    /// names of the outstanding join tokens, which become invalid because they name the old CA.
    pub async fn replace_authority(&self, deadline: Duration) -> Result<Vec<String>, StoreError> {
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        let key_error = |e: PkiError| self.shared.control_db.corrupt(e);
        let cluster: ClusterId = view.cluster.cluster_id.parse().map_err(key_error)?;
        let authority = Authority::create(cluster, SystemTime::now()).map_err(key_error)?;
        let command = ControlCommand::ReplaceAuthority {
            certificate: authority.certificate_pem().to_owned(),
            key: authority.key_pem(),
        };
        // Check locally first: the leader may run a release that cannot decode this command.
        if let Some(refusal) = control::objection(&view.cluster, &command) {
            return Err(StoreError::Refused(refusal));
        }
        match self.control(command, deadline).await? {
            ControlOutcome::Done { .. } => Ok(view.cluster.tokens.keys().cloned().collect()),
            ControlOutcome::Refused(refusal) => Err(StoreError::Refused(refusal)),
        }
    }
}

/// The expiry time of the cluster's CA certificate, in Unix seconds.
pub fn authority_expiry_s(cluster: &ClusterState) -> Option<i64> {
    inspect_pem(&cluster.ca_certificate).ok().map(|facts| facts.not_after_s)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::tests::Cluster;
    use holdfast_schema::cluster::DirectorId;

    const DAY: Duration = Duration::from_secs(86_400);

    /// Returns a director's identity record with a certificate issued at `issued_at`, together with the cluster state
    /// and the CA's key.
    fn certified(issued_at: SystemTime) -> (Identity, ClusterState, String) {
        let id = ClusterId::random();
        let authority = Authority::create(id, issued_at).unwrap();
        let (key, director) = (DirectorKey::generate().unwrap(), DirectorId(2));
        let issued = authority.sign(&key.request().unwrap(), director, issued_at).unwrap();
        let identity = Identity {
            cluster_id: id.to_string(),
            director,
            chain_pem: issued.chain_pem,
            key_pem: key.pem(),
            ..Identity::default()
        };
        let mut cluster = Cluster::of(2).record.cluster;
        cluster.ca_certificate = authority.certificate_pem().to_owned();
        (identity, cluster, authority.key_pem())
    }

    fn tls_identity(identity: &Identity, chain_pem: &str) -> pki::Identity {
        pki::Identity::new(&DirectorKey::from_pem(&identity.key_pem).unwrap(), chain_pem).unwrap()
    }

    #[test]
    fn due_or_expired_certificate_is_renewed_with_same_key() {
        let issued_at = SystemTime::now();
        let (identity, cluster, ca_key) = certified(issued_at);
        let at = |now| renew_if_due(&identity, &cluster, &ca_key, now).unwrap();
        assert_eq!(at(issued_at + 29 * DAY), None);
        for days in [31, 91, 400] {
            let now = issued_at + days * DAY;
            let new = tls_identity(&identity, &at(now).expect("renewal is due"));
            new.verify(now).unwrap();
            new.verify(now + 89 * DAY).unwrap();
            assert_eq!(new.director(), identity.director);
        }
        // The clock was ahead when the certificate was signed.
        let before = issued_at - 400 * DAY;
        tls_identity(&identity, &at(before).expect("the old certificate is not valid yet"))
            .verify(before)
            .unwrap();
        assert_eq!(renew_if_due(&identity, &cluster, "", issued_at + 91 * DAY).unwrap(), None);
    }

    #[test]
    fn new_ca_triggers_immediate_renewal() {
        let now = SystemTime::now();
        let (identity, mut cluster, _) = certified(now);
        let other = Authority::create(identity.cluster_id.parse().unwrap(), now).unwrap();
        cluster.ca_certificate = other.certificate_pem().to_owned();
        let chain = renew_if_due(&identity, &cluster, &other.key_pem(), now)
            .unwrap()
            .expect("renewal is due");
        assert_eq!(tls_identity(&identity, &chain).authority_fingerprint(), other.fingerprint());
        let again = Identity { chain_pem: chain, ..identity };
        assert_eq!(renew_if_due(&again, &cluster, &other.key_pem(), now).unwrap(), None);
    }
}
