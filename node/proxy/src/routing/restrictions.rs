//! Combines the restrictions of a rule with those of its listener.

use std::hash::Hasher;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::config::{RequestOptions, RuleSpec, parse_size};
use holdfast_schema::prefix::PrefixList;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use siphasher::sip::SipHasher13;

use super::prefixes::AccessList;
use super::redirect::Redirect;
use super::{Edits, Target, derive, leading};
use crate::files::{File, Files};

/// The checks that a request must pass before its rule's action.
pub(crate) struct Restrictions {
    lists: Vec<Arc<AccessList>>,
    pub needs_certificate: bool,
    pub rate: Option<Rate>,
    pub max_body: Option<u64>,
    pub basic: Option<BasicAuth>,
    pub forward: Option<ForwardAuth>,
    /// The rule's own settings. They are kept to check whether two rules of a listener have equal restrictions.
    source: (RequestOptions, PrefixList, PrefixList, bool),
}

pub(crate) struct Rate {
    /// The time between two requests at the permitted rate.
    pub interval: Duration,
    pub burst: u32,
    pub header: Option<HeaderName>,
    /// The key for hashing clients. It is the same on all proxies, and different for each rate limit.
    hash_key: [u8; 16],
}

pub(crate) struct BasicAuth {
    pub file: Arc<File>,
    pub challenge: HeaderValue,
}

pub(crate) struct ForwardAuth {
    pub group: String,
    pub target: Target,
    pub path: Uri,
    pub copied: Vec<HeaderName>,
    /// Edits that set the proxy's own headers in the request to the authentication server.
    pub edits: Edits,
    pub login: Option<Redirect>,
}

/// The parts of a listener from which the restrictions of all its rules are built.
pub(super) struct Inherited<'a> {
    pub name: &'a str,
    pub options: &'a RequestOptions,
    pub lists: Vec<Arc<AccessList>>,
    pub secret: &'a ring::hmac::Key,
    pub files: &'a Files,
    pub target: &'a dyn Fn(&str) -> Target,
}

impl Inherited<'_> {
    /// The options in which to look for a rule's `basic-auth` and `forward-auth`. The rule's own come first, followed
    /// by the listener's unless the rule is public.
    pub fn logins<'a>(&'a self, rule: &'a RuleSpec) -> impl Iterator<Item = &'a RequestOptions> {
        [&rule.request].into_iter().chain((!rule.public).then_some(self.options))
    }
}

impl Restrictions {
    /// Returns `None` if the rule's requests are unrestricted.
    pub(super) fn new(
        listener: &Inherited,
        rule: &RuleSpec,
        label: &str,
        owned: &Edits,
    ) -> anyhow::Result<Option<Restrictions>> {
        let own = &rule.request;
        let logins = || listener.logins(rule);
        let basic = logins().find_map(|options| Some((options.basic_auth.as_ref()?, options)));
        let basic = basic.map(|(name, options)| {
            let realm = options.basic_auth_realm.as_deref().unwrap_or("Restricted");
            let challenge =
                format!("Basic realm=\"{realm}\", charset=\"UTF-8\"").into_bytes().try_into()?;
            anyhow::Ok(BasicAuth { file: listener.files.passwords(name)?, challenge })
        });
        let forward = logins().find_map(|options| Some((options.forward_auth.as_ref()?, options)));
        let forward = forward.map(|(group, options)| {
            let login = options.forward_auth_login.as_deref();
            // The rule's edits apply after the approval.
            let edits =
                Edits::default().then(&rule.remove_request_headers, &rule.set_request_headers)?;
            let mut copied = options
                .forward_auth_headers
                .iter()
                .map(|name| name.parse())
                .collect::<Result<Vec<_>, _>>()?;
            copied.retain(|name| !edits.covers(name));
            anyhow::Ok(ForwardAuth {
                group: group.clone(),
                target: (listener.target)(group),
                path: options.forward_auth_path.as_deref().unwrap_or("/").parse()?,
                copied,
                edits: owned.clone(),
                login: login
                    .map(|target| Redirect::new(target, Some(StatusCode::FOUND), 443))
                    .transpose()?,
            })
        });
        let (options, owner) =
            if own.rate().is_some() { (own, label) } else { (listener.options, "") };
        let rate = options.rate().filter(|(count, _)| *count > 0).map(|(count, seconds)| {
            let (interval, burst) = (
                Duration::from_secs(seconds.into()) / count,
                options.request_burst.unwrap_or(count),
            );
            let limit = format!("{} {owner} {count} {seconds} {burst}", listener.name);
            let header = options.rate_header.as_deref().map(str::parse).transpose()?;
            anyhow::Ok(Rate {
                interval,
                burst,
                header: header.filter(|name| !owned.covers(name)),
                hash_key: leading(&derive(listener.secret, "rate", &[limit.as_bytes()])),
            })
        });
        let size = own.max_body.as_ref().or(listener.options.max_body.as_ref());
        let size = size
            .map(|text| parse_size(text).ok_or_else(|| anyhow::anyhow!("{text:?} is not a size")));
        let own_list = AccessList::new(&rule.allow, &rule.deny).map(Arc::new);
        let lists: Vec<_> = listener.lists.iter().cloned().chain(own_list).collect();
        let max_body = size.transpose()?.filter(|bytes| *bytes < u64::MAX);
        if lists.is_empty()
            && !rule.require_certificate
            && rate.is_none()
            && max_body.is_none()
            && basic.is_none()
            && forward.is_none()
        {
            return Ok(None);
        }
        Ok(Some(Restrictions {
            lists,
            needs_certificate: rule.require_certificate,
            rate: rate.transpose()?,
            max_body,
            basic: basic.transpose()?,
            forward: forward.transpose()?,
            source: (own.clone(), rule.allow.clone(), rule.deny.clone(), rule.public),
        }))
    }

    pub fn admits(&self, client: IpAddr) -> bool {
        self.lists.iter().all(|list| list.admits(client))
    }

    pub fn has_lists(&self) -> bool {
        !self.lists.is_empty()
    }
}

impl PartialEq for Restrictions {
    fn eq(&self, other: &Restrictions) -> bool {
        self.source == other.source && self.needs_certificate == other.needs_certificate
    }
}

impl Rate {
    /// Returns the key under which the rate limit counts this request.
    pub fn key(&self, client: IpAddr, headers: &HeaderMap) -> u64 {
        let mut hasher = SipHasher13::new_with_key(&self.hash_key);
        let mut values = self.header.iter().flat_map(|name| headers.get_all(name));
        // Use the client's address if the header is repeated. The client could otherwise evade the limit by varying a
        // copy of the header that the backend does not read.
        let value = values.next().filter(|value| !value.is_empty() && values.next().is_none());
        hasher.write_u8(value.is_some().into());
        match (value, client) {
            (Some(value), _) => hasher.write(value.as_bytes()),
            (None, IpAddr::V4(address)) => hasher.write(&address.octets()),
            (None, IpAddr::V6(address)) => hasher.write(&address.octets()[..8]),
        }
        hasher.finish()
    }
}
