//! Decides which request headers the proxy owns. The proxy removes these headers from each request that arrives from a
//! client.
//!
//! A login, `client`, `allow` or `deny` restricts a rule, and the headers that it sets are then owned if less
//! restricted rules use the same group. A rule that requires an exact `header`, `cookie` or `query` value also counts
//! as restricted, unless a condition tests the header that the rule sets.
//!
//! Setting one of these headers does not make it owned, and applies only when the request is sent to the backend:
//! `Authorization`, `Proxy-Authorization`, `Cookie`, `Host`, `Origin`, `Referer`, `User-Agent`, `Cache-Control`,
//! `Range`, `Accept`, `Accept-*`, `Content-*`, `If-*` and `Sec-*`.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    FieldCondition, FieldTest, HttpOptions, ListenerSpec, RuleSpec, Template, Variable,
    split_header,
};

impl HttpOptions {
    /// Converts a header name to lower case and replaces all punctuation with `-`, because CGI and similar interfaces
    /// treat names such as `X-User` and `x_user` as the same variable. The functions that classify headers expect this
    /// form.
    pub fn canonical_header(name: &str) -> String {
        name.chars()
            .map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' })
            .collect()
    }

    /// Whether servers commonly assume that their proxy has set this header.
    #[inline]
    pub fn is_forwarding_header(name: &str) -> bool {
        name.starts_with("x-forwarded")
            || matches!(
                name,
                "forwarded"
                    | "forwarded-for"
                    | "x-original-forwarded-for"
                    | "x-real-ip"
                    | "client-ip"
                    | "x-client-ip"
                    | "x-cluster-client-ip"
                    | "true-client-ip"
                    | "x-scheme"
                    | "x-url-scheme"
                    | "front-end-https"
                    // CGI turns this field into the variable HTTP_PROXY, which redirects the server's own requests.
                    | "proxy"
            )
    }

    /// Whether this is a standard header that clients are expected to send. If such a header is listed in
    /// `set-request-headers`, the proxy sets it in the request to the backend, but does not strip it from incoming
    /// requests.
    pub fn is_client_header(name: &str) -> bool {
        ["accept-", "content-", "if-", "sec-"].iter().any(|start| name.starts_with(start))
            || matches!(
                name,
                "accept"
                    | "authorization"
                    | "cache-control"
                    | "cookie"
                    | "host"
                    | "origin"
                    | "proxy-authorization"
                    | "range"
                    | "referer"
                    | "user-agent"
            )
    }
}

/// Parses the lines of `set-request-headers` into pairs of canonical name and value. Skips the headers that match
/// `is_client_header`.
pub(super) fn assignments(lines: &[String]) -> impl Iterator<Item = (String, &str)> {
    let pairs = lines.iter().filter_map(|line| split_header(line));
    pairs
        .map(|(name, value)| (HttpOptions::canonical_header(name), value))
        .filter(|(name, _)| !HttpOptions::is_client_header(name))
}

fn describes_client(value: &str) -> bool {
    use Variable::{Host, Path, Port, Query, RequestId, Url};
    let template = Template::parse(value).unwrap_or_default();
    template.variables().any(|v| !matches!(v, Host | Port | Path | Query | Url | RequestId))
}

impl ListenerSpec {
    /// Returns the canonical names of the headers that only the proxy may set in any request to this listener.
    ///
    /// A rule may set a header that the backend trusts, for example as proof that the client logged in. Such a header
    /// is included, so that clients cannot forge it through another rule. The remaining headers that rules set are not
    /// included, because other rules may serve unrelated sites that need the client's value.
    pub fn owned_headers(&self) -> BTreeSet<String> {
        let http = &self.options.http;
        let mut uses = BTreeMap::from([(self.group.as_str(), 1)]);
        for group in http.rules.iter().flat_map(RuleSpec::groups) {
            *uses.entry(group).or_insert(0) += 1;
        }
        let has_public_rule = http.rules.iter().any(|rule| rule.public);
        let conditions = http.rules.iter().flat_map(|rule| &rule.headers);
        let tested: BTreeSet<String> = conditions
            .map(|text| HttpOptions::canonical_header(FieldCondition::parse(text, ':').name))
            .collect();
        let mut owned: BTreeSet<String> =
            assignments(&http.set_request_headers).map(|(name, _)| name).collect();
        for rule in &http.rules {
            let is_restricted = rule.request.basic_auth.is_some()
                || rule.request.forward_auth.is_some()
                || has_public_rule && !rule.public
                || !(rule.clients.is_empty() && rule.allow.is_empty() && rule.deny.is_empty());
            // A condition that demands an exact value can act as a restriction, because the value may be a secret.
            let demands_value = [(&rule.headers, ':'), (&rule.cookies, '='), (&rule.query, '=')]
                .into_iter()
                .flat_map(|(texts, separator)| {
                    texts.iter().map(move |text| FieldCondition::parse(text, separator))
                })
                .any(|field| !field.negated && matches!(field.test, FieldTest::Equals(_)));
            let shares_group = !rule.has_action() || rule.groups().any(|group| uses[group] > 1);
            for (name, value) in assignments(&rule.set_request_headers) {
                let vouches = is_restricted || demands_value && !tested.contains(&name);
                if vouches && shares_group || describes_client(value) {
                    owned.insert(name);
                }
            }
        }
        // Leave out the headers that trusted proxies may send. The proxy removes these headers from the requests of
        // untrusted clients anyway.
        let relayed = ["x-forwarded-for", "x-forwarded-proto", "x-forwarded-host"];
        for name in relayed.into_iter().chain(http.trusted_header.as_deref()) {
            owned.remove(&HttpOptions::canonical_header(name));
        }
        let approved = http.request_options().flat_map(|options| &options.forward_auth_headers);
        let approved = approved.map(|name| HttpOptions::canonical_header(name));
        // Leave out `authorization` and `cookie`, because authentication servers and public rules need the client's own
        // credentials.
        owned.extend(approved.filter(|name| name != "authorization" && name != "cookie"));
        owned
    }
}
