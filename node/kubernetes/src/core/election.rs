//! Decides when an instance may write the Lease. The Lease's timestamps are never read, so clocks need not agree: a
//! Lease has expired when this instance has seen it unchanged for the lease duration.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

const LEASE_SECONDS: u64 = 15;

/// How long a leader may act after it began a successful renewal. The rest of the Lease's duration is a margin for
/// requests in progress.
pub const AUTHORITY: Duration = Duration::from_secs(10);

pub struct Election {
    identity: String,
    /// The Lease's last `spec`, and the time at which it was first seen.
    observed: Option<(Value, Instant)>,
}

impl Election {
    pub fn new(identity: String) -> Election {
        Election { identity, observed: None }
    }

    pub fn holds(&self, spec: &Value) -> bool {
        spec["holderIdentity"] == *self.identity
    }

    /// Returns the load balancer class of the instance that holds the Lease, unless this instance has the same class.
    pub fn other_class<'s>(&self, spec: &'s Value) -> Option<&'s str> {
        let (_, class) = spec["holderIdentity"].as_str()?.rsplit_once('@')?;
        (self.identity.rsplit_once('@')?.1 != class).then_some(class)
    }

    /// Returns the `spec` to write in order to acquire or renew the Lease, or `None` if another instance holds the
    /// Lease.
    pub fn claim(&mut self, spec: &Value, now: Instant, timestamp: &Value) -> Option<Value> {
        self.observed.take_if(|(seen, _)| seen != spec);
        let since = self.observed.get_or_insert_with(|| (spec.clone(), now)).1;
        let duration =
            Duration::from_secs(spec["leaseDurationSeconds"].as_u64().unwrap_or(LEASE_SECONDS));
        let is_free =
            spec["holderIdentity"].as_str().is_none_or(str::is_empty) || now - since >= duration;
        let renews = self.holds(spec);
        (renews || is_free).then(|| {
            json!({
                "holderIdentity": self.identity,
                "leaseDurationSeconds": LEASE_SECONDS,
                "acquireTime": if renews { &spec["acquireTime"] } else { timestamp },
                "renewTime": timestamp,
                "leaseTransitions": spec["leaseTransitions"].as_u64().map_or(0, |count| count + u64::from(!renews)),
            })
        })
    }
}

/// The name of an instance in the Lease. It includes the class, so that an instance can detect that a controller of
/// another class uses the same Lease.
pub fn identity(instance: &str, class: &str) -> String {
    format!("{instance}@{class}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_expires_by_the_observers_clock() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let (mut a, mut b) = (Election::new("a".into()), Election::new("b".into()));
        let first = a.claim(&Value::Null, at(0), &json!("1970")).unwrap();
        assert_eq!(b.claim(&first, at(100), &json!("2100")), None);
        let renewed = a.claim(&first, at(2), &json!("1971")).unwrap();
        assert_eq!(renewed["acquireTime"], "1970");
        assert_eq!(b.claim(&renewed, at(115), &json!("2100")), None);
        assert_eq!(b.claim(&renewed, at(129), &json!("2100")), None);
        let taken = b.claim(&renewed, at(130), &json!("2100")).unwrap();
        assert_eq!(taken["leaseTransitions"], 1);
        assert_eq!(a.claim(&taken, at(500), &json!("1972")), None);
    }

    #[test]
    fn holder_of_another_class_is_detected() {
        let spec = json!({ "holderIdentity": identity("a", "example.com/outer") });
        assert_eq!(Election::new(identity("b", "example.com/outer")).other_class(&spec), None);
        assert_eq!(
            Election::new(identity("b", "outer")).other_class(&spec),
            Some("example.com/outer")
        );
    }

    #[test]
    fn released_lease_is_taken_at_once() {
        let released = json!({ "holderIdentity": "", "leaseDurationSeconds": 15 });
        assert!(Election::new("b".into()).claim(&released, Instant::now(), &Value::Null).is_some());
    }
}
