//! Defines a named part of the owner's pool.

use std::net::IpAddr;

use holdfast_schema::config::check_name;
use holdfast_schema::prefix::{Prefix, parse_range};

#[derive(Clone, Debug, Default)]
pub struct Pool {
    pub name: String,
    pub prefixes: Vec<Prefix>,
    /// The namespaces that may use the pool. An empty list admits all.
    pub namespaces: Vec<String>,
    /// Whether the pool is used only for Services that explicitly request the pool or one of its addresses.
    pub needs_request: bool,
    /// Whether Services must be in the same namespace to share an address.
    pub separates_namespaces: bool,
}

impl Pool {
    pub fn parse(text: &str) -> Result<Pool, String> {
        let mut pool = Pool::default();
        for item in text.split(',') {
            let (key, value) = item
                .trim()
                .split_once('=')
                .ok_or(format!("{item:?} is not KEY=VALUE; repeat the key for each value"))?;
            let name = || {
                check_name(value)
                    .map(|()| value.to_owned())
                    .map_err(|cause| format!("`{key}` {cause}"))
            };
            let switch =
                || value.parse::<bool>().map_err(|_| format!("`{key}` must be true or false"));
            match key {
                "name" => pool.name = name()?,
                "addresses" => pool.prefixes.extend(
                    parse_range(value)
                        .map_err(|cause| format!("{cause}; a range is LOWEST-HIGHEST"))?,
                ),
                "namespace" => pool.namespaces.push(name()?),
                "auto-assign" => pool.needs_request = !switch()?,
                "share-across-namespaces" => pool.separates_namespaces = !switch()?,
                _ => {
                    return Err(format!(
                        "{key:?} is not one of name, addresses, namespace, auto-assign and share-across-namespaces"
                    ));
                }
            }
        }
        let is_complete = !pool.name.is_empty() && !pool.prefixes.is_empty();
        is_complete.then_some(pool).ok_or("a pool needs `name` and `addresses`".to_owned())
    }

    pub fn contains(&self, vip: IpAddr) -> bool {
        self.prefixes.iter().any(|prefix| prefix.contains(vip))
    }

    pub fn admits(&self, namespace: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.iter().any(|own| own == namespace)
    }
}
