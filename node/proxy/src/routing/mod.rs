//! Decides what happens to a request: which rule matches it, and which backend receives it. No decision does I/O.

mod compile;
mod conditions;
mod cookie;
mod destination;
mod edits;
mod group;
mod hosts;
mod listener;
mod location;
mod matcher;
mod path;
mod prefixes;
mod queue;
mod redirect;
mod restrictions;
mod rewrite;
mod target;
mod trust;
pub(crate) mod trust_properties;
mod url;
mod usability;
mod variables;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use holdfast_schema::config::NumberSet;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::proxy::HeaderKey;

pub(crate) use self::compile::Compiler;
pub(crate) use self::conditions::Subject;
pub(crate) use self::cookie::Presented;
pub(crate) use self::destination::Destinations;
pub(crate) use self::edits::{Edits, canonical};
pub(crate) use self::group::{Backend, Group, Lease, Unavailable};
pub(crate) use self::listener::{Action, Listener, Report, Rule, RuleIndex, Timeouts};
pub(crate) use self::path::needs_resolution;
pub(crate) use self::redirect::Redirect;
pub(crate) use self::restrictions::{BasicAuth, ForwardAuth, Restrictions};
pub(crate) use self::target::{Selection, Target};
pub(crate) use self::variables::{Origin, Variables};

/// One configuration, in the form in which requests use it.
#[derive(Default)]
pub(crate) struct Routing {
    lips: Vec<Prefix>,
    /// The key that must authenticate the directors' PROXY headers.
    pub header_key: Option<HeaderKey>,
    /// The port ranges and listeners of each VIP. Single-port listeners come first, because they take precedence.
    fronts: BTreeMap<IpAddr, Vec<(NumberSet, Arc<Listener>)>>,
}

impl Routing {
    pub fn is_lip(&self, address: IpAddr) -> bool {
        self.lips.iter().any(|prefix| prefix.contains(address))
    }

    /// The listener for the address that a client has connected to.
    pub fn listener(&self, front: SocketAddr) -> Option<Arc<Listener>> {
        let candidates = self.fronts.get(&front.ip())?;
        let (_, listener) = candidates.iter().find(|(ports, _)| ports.contains(front.port()))?;
        Some(listener.clone())
    }
}

/// Derives a key for one purpose from the cluster's secret.
fn derive(secret: &ring::hmac::Key, purpose: &str, subject: &[&[u8]]) -> [u8; 32] {
    let mut context = ring::hmac::Context::with_key(secret);
    for part in [&[purpose.as_bytes()], subject].concat() {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    leading(context.sign().as_ref())
}

/// The first `N` bytes of a slice that has at least that many.
fn leading<const N: usize>(bytes: &[u8]) -> [u8; N] {
    std::array::from_fn(|index| bytes[index])
}
