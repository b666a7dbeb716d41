//! Declares the keys of a site.
//!
//! Each port has its own sites, and the order of their creation does not matter. Only the selected site's rules and
//! settings apply, so only the clients of a site with `client-ca` are asked for a certificate. The declared listener's
//! rules and `group` apply only to names that have no site, such as the VIP's address. That listener is added with its
//! first site and removed with the last.

use std::net::SocketAddr;

use super::keys::{Kind, Only, Section};
use super::settings::{section, settings};
use super::values::problem;
use super::{
    Fields, HttpOptions, ListenerProtocol, RequestOptions, Scheduler, Settings, ValueError,
    http_syntax, limits, parse_endpoint,
};
use crate::prefix::PrefixList;

/// The keys of a `[[site]]` in a cluster file.
pub static SITE: Section = Section {
    title: "[[site]]",
    intro: "A web site. A request belongs to the site with the most specific matching name at its address, and only \
            that site's rules apply. A site also has the HTTP keys of `[[listener]]`, from `certificates` on, and its \
            rules are written as `[[site.rule]]`. It inherits the keys that it omits from the listener at its address. \
            If the file lacks that listener, one is added. See docs/how-to/sites.md.",
    parts: &[SiteSpec::KEYS, HttpOptions::KEYS, RequestOptions::KEYS],
    unsupported: &[],
};

settings! {
    /// A web site: its names, addresses, certificates, servers and rules.
    pub struct SiteSpec {
        /// The site's name, unique among the sites.
        "name" name: String = String::new() => Kind::Name, required();
        /// The VIPs that clients connect to, each with an optional port. The default port is 443 with `certificates`, and
        /// otherwise 80.
        "address" addresses: Vec<String> = Vec::new() => Kind::Texts, or_single(), required();
    }
    since 9 {
        /// The site's host names. `*.example.com` stands for every name that ends in `.example.com`.
        "host" hosts: Vec<String> => Kind::Texts, or_single(), absent("every name that no other site has");
        /// The group that receives the requests that match no rule.
        "group" group: Option<String> => Kind::Name, absent("these requests go to `redirect`, or receive status 404");
        /// The servers' addresses, host names or URLs. This is the short form of a `group` that has the site's name.
        "servers" servers: Vec<String> => Kind::Texts, or_single(), only(&[Only::Without("group")]), absent("see `group`");
        /// The path of the servers' health check.
        "check" check: Option<String> => Kind::Text, only(&[Only::With("servers")]),
            absent("the check only opens a connection");
        /// Whether port 80 is left alone. Otherwise it redirects to a site that has HTTPS on port 443.
        "no-http-redirect" no_http_redirect: bool => Kind::Bool, only(&[Only::With("certificates")]);
        /// The clients that may use the site. Others receive status 403. The longest prefix of `allow` and `deny` decides.
        "allow" allow: PrefixList => Kind::Prefixes, absent("all clients that are not denied");
        /// The clients whose requests receive status 403.
        "deny" deny: PrefixList => Kind::Prefixes, absent("no client is denied");
        /// How the backend for a request is selected.
        "scheduler" scheduler: Option<Scheduler> => Kind::OneOf(Scheduler::WORDS), absent("the listener's value");
        /// The longest pause in a body, a gRPC stream or an upgraded connection.
        "idle-timeout" idle_timeout_ms: Option<u32> => Kind::Millis(limits::IDLE_TIMEOUT_MS),
            absent("the listener's value");
    }
    nested {
        /// The keys that a site shares with listeners.
        #[serde(flatten)]
        http: HttpOptions
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

impl Settings for SiteSpec {
    section!(SITE);

    fn complete(&mut self, _given: &dyn Fn(&str) -> bool) {
        for host in &mut self.hosts {
            host.make_ascii_lowercase();
        }
    }

    fn conflict(&self, key: &str) -> Option<ValueError> {
        match key {
            "address" if self.addresses.is_empty() => Some(problem("is empty", "write a VIP")),
            "address" => {
                self.addresses.iter().find_map(|text| parse_endpoint(text).err()).map(|error| {
                    ValueError { hint: "for example \"192.0.2.100\"".to_owned(), ..error }
                })
            }
            "host" => http_syntax::check(self, key),
            _ if SiteSpec::LISTENER_KEYS.contains(&key) => Some(problem(
                "applies before the site is known",
                "set it on the listener at the site's address",
            )),
            _ => None,
        }
    }
}

impl SiteSpec {
    /// The lowest key level that supports sites.
    pub const SINCE: u16 = 9;

    /// The HTTP keys that all sites of a listener must share.
    pub const LISTENER_KEYS: &[&str] = &[
        "trusted-proxies",
        "trusted-header",
        "trusted-only",
        "header-timeout",
        "keep-header-case",
        "header-variables",
    ];

    /// The protocol of the site's clients.
    pub fn protocol(&self) -> ListenerProtocol {
        if self.http.certificates.is_empty() {
            ListenerProtocol::Http
        } else {
            ListenerProtocol::Https
        }
    }

    /// The valid addresses, with their ports.
    pub fn fronts(&self) -> impl Iterator<Item = SocketAddr> {
        let default = if self.protocol() == ListenerProtocol::Https { 443 } else { 80 };
        self.addresses.iter().filter_map(move |text| {
            let address = parse_endpoint(text).ok()?;
            let port = if address.port() == 0 { default } else { address.port() };
            Some(SocketAddr::new(address.ip(), port))
        })
    }

    /// The addresses that redirect to the site.
    pub fn redirecting_fronts(&self) -> impl Iterator<Item = SocketAddr> {
        let redirects = self.protocol() == ListenerProtocol::Https && !self.no_http_redirect;
        let secure = self.fronts().filter(move |front| redirects && front.port() == 443);
        secure.map(|front| SocketAddr::new(front.ip(), 80))
    }

    /// The groups that the site and its rules use. A group may appear more than once.
    pub fn groups(&self) -> impl Iterator<Item = &str> {
        let of_rules = self.http.rules.summary().groups.iter().map(String::as_str);
        self.group.as_deref().into_iter().chain(of_rules).chain(self.http.authentication_groups())
    }

    /// The site's host patterns. The empty text stands for all names.
    pub fn patterns(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().map(String::as_str).chain(self.hosts.is_empty().then_some(""))
    }

    /// The host that health checks of the site's servers send.
    pub fn checked_host(&self) -> Option<&str> {
        self.hosts.iter().map(String::as_str).find(|host| !host.starts_with('*'))
    }
}
