//! Defines the flags that apply to all Services.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};

use super::addresses::pool::Pool;
use super::mapping::annotations::{self, PREFIX};
use super::objects::Node;

#[derive(Args, Clone, Debug, Default)]
pub struct Options {
    /// A named part of the owner's pool, such as `name=public,addresses=192.0.2.10-192.0.2.19,namespace=shop`. The other
    /// keys are `auto-assign` and `share-across-namespaces`. The flag, `addresses` and `namespace` may be repeated
    #[arg(long = "pool", value_name = "KEY=VALUE,...", value_parser = Pool::parse)]
    pub pools: Vec<Pool>,
    /// An annotation for the Services that lack it, such as `scheduler=round-robin`. May be repeated
    #[arg(long = "default-annotation", value_name = "KEY=VALUE", value_parser = default_annotation)]
    pub defaults: Vec<(String, String)>,
    /// Use only the nodes whose labels match all these terms: KEY=VALUE, KEY!=VALUE, KEY or !KEY
    #[arg(long, value_name = "TERM,...", value_delimiter = ',', value_parser = Term::parse)]
    pub node_selector: Vec<Term>,
    /// Use only the nodes' addresses of this type [default: InternalIP, or an address in the directors' subnets if that fails]
    #[arg(long, value_name = "TYPE", ignore_case = true)]
    pub node_address_type: Option<AddressType>,
    /// Also use the nodes with the label node.kubernetes.io/exclude-from-external-load-balancers
    #[arg(long)]
    pub ignore_exclusion_label: bool,
    /// Send new connections to a cordoned node only if no other node can serve them
    #[arg(long)]
    pub drain_cordoned: bool,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Debug)]
#[value(rename_all = "verbatim")]
pub enum AddressType {
    InternalIP,
    ExternalIP,
}

/// One requirement of a label selector.
#[derive(Clone, Debug)]
pub struct Term {
    key: String,
    value: Option<String>,
    is_negated: bool,
}

impl Term {
    fn parse(text: &str) -> Result<Term, &'static str> {
        let (key, value, is_negated) = match text.split_once('=') {
            Some((key, value)) => (
                key.trim_end_matches('!'),
                Some(value.trim_start_matches('=').trim()),
                key.ends_with('!'),
            ),
            None => (text.trim().trim_start_matches('!'), None, text.trim().starts_with('!')),
        };
        let is_plain =
            |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        let term = Term { key: key.trim().to_owned(), value: value.map(str::to_owned), is_negated };
        let is_valid = !term.key.is_empty() && is_plain(&term.key) && value.is_none_or(is_plain);
        is_valid.then_some(term).ok_or("write KEY=VALUE, KEY!=VALUE, KEY or !KEY")
    }

    fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        labels
            .get(&self.key)
            .is_some_and(|label| self.value.as_ref().is_none_or(|value| value == label))
            != self.is_negated
    }
}

fn default_annotation(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.trim_start_matches(PREFIX).split_once('=').ok_or("write KEY=VALUE")?;
    annotations::Annotations::default().add(key, value)?;
    Ok((key.to_owned(), value.to_owned()))
}

impl Options {
    /// Fails if two pools share a name or an address, or if a default annotation would break the health check that
    /// queries kube-proxy.
    pub fn check(&self) -> Result<(), String> {
        let has = |keys: &[&str]| {
            self.defaults
                .iter()
                .any(|(key, _)| key.strip_prefix("health.").is_some_and(|key| keys.contains(&key)))
        };
        if has(&["path", "status", "expect", "proxy-header"]) && !has(&["type", "port"]) {
            return Err("a default for the contents of a check also needs one for health.type or health.port".to_owned());
        }
        let mut pairs = self
            .pools
            .iter()
            .enumerate()
            .flat_map(|(n, a)| self.pools[..n].iter().map(move |b| (a, b)));
        let clash = pairs.find(|(a, b)| {
            a.name == b.name || a.prefixes.iter().any(|p| b.prefixes.iter().any(|q| p.overlaps(q)))
        });
        clash.map_or(Ok(()), |(a, b)| {
            Err(format!("the pools {} and {} have the same name or address", b.name, a.name))
        })
    }

    /// Applies the command-line flags to a node, and clears the node's fields that are not needed afterwards.
    pub fn adapt(&self, node: &mut Node) {
        let labels = std::mem::take(&mut node.labels);
        // Like Kubernetes, parse the label as a boolean, and treat an invalid value as true.
        let is_set = |value: &String| {
            !matches!(value.as_str(), "0" | "f" | "F" | "false" | "False" | "FALSE")
        };
        node.is_excluded = labels.get(Node::EXCLUDED).is_some_and(is_set)
            && !self.ignore_exclusion_label
            || !self.node_selector.iter().all(|term| term.matches(&labels));
        node.is_last_resort |= std::mem::take(&mut node.is_cordoned) && self.drain_cordoned;
        node.is_tainted = false;
        match self.node_address_type {
            Some(AddressType::InternalIP) => node.external.clear(),
            Some(AddressType::ExternalIP) => node.internal.clear(),
            None => {}
        }
    }
}
