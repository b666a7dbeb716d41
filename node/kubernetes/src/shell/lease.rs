//! Acquires, renews and releases the Lease.

use std::cell::Cell;
use std::time::{Duration, Instant};

use http::Method;
use serde_json::json;
use tokio::time::{sleep, timeout_at};

use super::api_server::{ApiServer, Error, timestamp, within};
use super::status::{Part, Status};
use crate::args::Arguments;
use crate::core::election::{AUTHORITY, Election, identity};

/// The time between two attempts to acquire or renew the Lease.
pub const INTERVAL: Duration = Duration::from_secs(2);

/// The timeout of one attempt. It is short enough for a retry on a new connection before `AUTHORITY` runs out.
const TIMEOUT: Duration = Duration::from_secs(4);

pub struct Lease {
    api: ApiServer,
    status: Status,
    election: Election,
    collection: String,
    name: String,
    /// Whether this instance might hold the Lease.
    is_claimed: bool,
}

impl Lease {
    pub fn new(api: ApiServer, status: Status, arguments: &Arguments) -> Lease {
        let namespace = arguments.lease_namespace.as_deref().unwrap_or(api.default_namespace());
        let collection = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases");
        let election = Election::new(identity(&api.instance, &arguments.class));
        Lease {
            api,
            status,
            election,
            collection,
            name: arguments.lease_name.clone(),
            is_claimed: false,
        }
    }

    fn path(&self) -> String {
        format!("{}/{}", self.collection, self.name)
    }

    /// Tries to acquire or renew the Lease. Returns the time until which this instance may lead, or `None` if another
    /// instance is the holder.
    pub async fn claim(&mut self) -> Result<Option<Instant>, Error> {
        let until = Instant::now() + AUTHORITY;
        let result = within(TIMEOUT, self.exchange()).await;
        let problem = result
            .as_ref()
            .err()
            .map(|error| format!("cannot use Lease {}: {}", self.name, error.message));
        self.status.report(Part::ApiServer, problem);
        Ok(result?.then_some(until))
    }

    async fn exchange(&mut self) -> Result<bool, Error> {
        let (method, path, mut lease) = match self.api.get(&self.path()).await {
            Err(Error { status: Some(404), .. }) => (
                Method::POST,
                self.collection.clone(),
                json!({ "metadata": { "name": self.name } }),
            ),
            lease => (Method::PUT, self.path(), lease?),
        };
        let claim = self.election.claim(&lease["spec"], Instant::now(), &timestamp());
        self.is_claimed = claim.is_some();
        let Some(spec) = claim else {
            let Some(class) = self.election.other_class(&lease["spec"]) else { return Ok(false) };
            return Err(Error::other(format!(
                "its holder serves the class {class}; stop that controller, or use another --lease-name"
            )));
        };
        lease["spec"] = spec;
        match self.api.send(method, &path, Some(&lease)).await {
            Err(Error { status: Some(409), .. }) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Keeps renewing the Lease and advancing `authority`, the time until which this instance may lead. Returns the
    /// reason why the leadership has ended.
    pub async fn keep(&mut self, authority: &Cell<Instant>) -> &'static str {
        loop {
            let renewal = async {
                sleep(INTERVAL).await;
                self.claim().await
            };
            match timeout_at(authority.get().into(), renewal).await {
                Ok(Ok(Some(until))) => authority.set(until),
                Ok(Ok(None)) => return "another instance has changed the Lease",
                Ok(Err(_)) => {}
                Err(_) => return "the Lease was not renewed in time",
            }
        }
    }

    /// Lets another instance lead without waiting for the expiry.
    pub async fn release(&mut self) {
        if !self.is_claimed {
            return;
        }
        let release = async {
            loop {
                let mut lease = self.api.get(&self.path()).await?;
                if !self.election.holds(&lease["spec"]) {
                    return Ok(());
                }
                lease["spec"]["holderIdentity"] = "".into();
                match self.api.send(Method::PUT, &self.path(), Some(&lease)).await {
                    // Retry after a conflict. The cause may be this instance's own cancelled renewal, which can reach
                    // the server after the GET.
                    Err(Error { status: Some(409), .. }) => {}
                    result => return result.map(drop),
                }
            }
        };
        match within(TIMEOUT, release).await {
            Ok(()) => self.is_claimed = false,
            Err(error) => {
                tracing::warn!(error = error.message, "cannot release the Lease; it will expire")
            }
        }
    }
}
