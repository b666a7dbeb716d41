//! Changes one listener, group or backend through the admin API's routes for single items.
//!
//! A command expresses its change as a function that modifies a configuration. That function normally runs on an
//! excerpt that holds only the item. It runs on the whole configuration in two cases: the director may lack a key,
//! or the change was refused and the error message needs details from other items.

use std::fmt::Write;

use holdfast_admin::{
    BackendAdjustment, BackendAdjustments, ChangeResponse, EditOptions, EditResponse, ItemChange,
    ItemDocument,
};
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{BackendSpec, ClusterSpec, GroupSpec};
use hyper::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Change, Committed, MAX_ATTEMPTS, Options, changed_spec, pause};
use crate::client::{Client, Response};
use crate::failure::Failure;
use crate::operations::coverage;
use crate::values;

/// The `KEY_LEVEL` (the version of the set of configuration keys) of the previous release, which every director supports.
const OLDEST_KEY_LEVEL: u16 = 8;

#[derive(clap::Args, Debug)]
pub struct BackendId {
    /// The backend's group
    #[arg(value_parser = values::backend_group)]
    pub group: String,
    /// The backend's name
    #[arg(value_parser = values::declared_backend)]
    pub name: String,
}

impl std::fmt::Display for BackendId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.group, self.name)
    }
}

/// The item that a command changes.
#[derive(Clone, Copy)]
pub enum Item<'a> {
    /// A listener.
    Listener(&'a str),
    /// A group with its backends and discovery sources.
    Group(&'a str),
    /// A backend. With `needs_group`, the excerpt also has the settings of its group.
    Backend { id: &'a BackendId, needs_group: bool },
}

/// A configuration that holds only one item, if that item exists.
struct Excerpt {
    spec: ClusterSpec,
    /// The item's version, which is empty if the item does not exist.
    version: String,
    revision: u64,
    key_level: u16,
}

/// Percent-encodes a path segment. This is needed because the name of a discovered backend contains an address.
fn segment(name: &str) -> String {
    name.bytes().fold(String::new(), |mut text, byte| {
        if byte.is_ascii_alphanumeric() || b"-._@:".contains(&byte) {
            text.push(byte.into());
        } else {
            _ = write!(text, "%{byte:02X}");
        }
        text
    })
}

impl Excerpt {
    /// Fetches an item, and records its version.
    async fn fetch<T: DeserializeOwned>(
        &mut self,
        client: &Client,
        item: Item<'_>,
    ) -> Result<Option<T>, Failure> {
        match client.get_parsed::<ItemDocument<T>>(&item.path()).await {
            Ok(ItemDocument { revision, version, spec, key_level }) => {
                (self.revision, self.version, self.key_level) = (revision, version, key_level);
                Ok(Some(spec))
            }
            Err(failure) if failure.code() == "not-found" => {
                self.version.clear();
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }

    async fn of(client: &Client, item: Item<'_>) -> Result<Excerpt, Failure> {
        let (spec, version) = Default::default();
        let mut excerpt = Excerpt { spec, version, revision: 0, key_level: OLDEST_KEY_LEVEL };
        match item {
            Item::Listener(_) => {
                excerpt.spec.listeners = Vec::from_iter(excerpt.fetch(client, item).await?).into();
            }
            Item::Group(_) => {
                excerpt.spec.groups = Vec::from_iter(excerpt.fetch(client, item).await?);
            }
            Item::Backend { id, needs_group } => {
                let group = if needs_group {
                    excerpt.fetch(client, Item::Group(&id.group)).await?
                } else {
                    Some(GroupSpec::new(&id.group))
                };
                let backends = Vec::from_iter(excerpt.fetch(client, item).await?);
                excerpt
                    .spec
                    .groups
                    .extend(group.map(|group| GroupSpec { backends: backends.into(), ..group }));
            }
        }
        Ok(excerpt)
    }
}

impl Item<'_> {
    pub fn path(self) -> String {
        match self {
            Item::Listener(name) => format!("/v1/listeners/{}", segment(name)),
            Item::Group(name) => format!("/v1/groups/{}", segment(name)),
            Item::Backend { id, .. } => {
                format!("{}/backends/{}", Item::Group(&id.group).path(), segment(&id.name))
            }
        }
    }

    /// Extracts this item from `spec`, an edited excerpt of the configuration. Returns `None` if the edit removed the
    /// item.
    fn within(self, spec: &ClusterSpec) -> Option<Value> {
        match self {
            Item::Listener(_) => spec.listeners.first().map(|listener| json!(listener)),
            Item::Group(_) => spec.groups.first().map(|group| json!(group)),
            Item::Backend { .. } => spec.groups.first()?.backends.first().map(|b| json!(b)),
        }
    }
}

/// Makes changes of single items for one command.
pub struct Editor<'c> {
    pub(super) client: &'c Client,
    pub(super) options: Options,
    /// The remarks about the changes that were made.
    pub notes: Vec<String>,
}

impl<'c> Editor<'c> {
    pub fn new(client: &'c Client, options: Options) -> Editor<'c> {
        Editor { client, options, notes: Vec::new() }
    }

    /// Applies `change` to an item. After a concurrent change of that item, `change` is applied again.
    pub async fn edit(
        &mut self,
        item: Item<'_>,
        change: impl Change,
    ) -> Result<Committed, Failure> {
        let mut attempt = 1;
        loop {
            match self.try_edit(item, &change).await {
                Ok(committed) => return Ok(committed),
                Err(failure) if failure.code() == "revision-conflict" && attempt < MAX_ATTEMPTS => {
                    pause(attempt).await;
                    attempt += 1;
                }
                Err(failure) => return Err(self.explain(failure, &change).await),
            }
        }
    }

    async fn try_edit(
        &mut self,
        item: Item<'_>,
        change: &impl Change,
    ) -> Result<Committed, Failure> {
        let old = Excerpt::of(self.client, item).await?;
        let mut new = old.spec.clone();
        change(&mut new)?;
        if new == old.spec {
            return Ok(Committed::Unchanged(old.revision));
        }
        // Fall back to `edit_whole` if the change uses a key that the director may not support, because the director
        // would silently ignore that key. `edit_whole` finds out which keys the director supports, and refuses the
        // others.
        if !new.keys_above(old.key_level).is_empty() {
            return self.edit_whole(change).await;
        }
        let uncovered = coverage::notes(self.client, &old.spec, &new, false).await;
        let (path, options) = (item.path(), self.request_options(Some(old.version)));
        let committed = match item.within(&new) {
            Some(spec) => {
                let request = ItemChange { spec, key_level: Some(KEY_LEVEL), options };
                self.send(Method::PUT, &path, &request).await?
            }
            None => self.send(Method::DELETE, &path, &options).await?,
        };
        self.notes.extend(uncovered);
        Ok(committed)
    }

    /// Drains or undrains a backend, or sets its weight. The role `deployer` may make only these changes. If
    /// `adjustment` sets no deadline, a drain that is already running keeps its deadline. `change` explains a refusal,
    /// and must make the same adjustment by editing the configuration.
    pub async fn adjust(
        &mut self,
        id: &BackendId,
        mut adjustment: BackendAdjustment,
        change: impl Change,
    ) -> Result<Committed, Failure> {
        let adjusted = async {
            if adjustment.draining == Some(true) && adjustment.drain_deadline_ms.is_none() {
                let path = Item::Backend { id, needs_group: false }.path();
                let current: ItemDocument<BackendSpec> = self.client.get_parsed(&path).await?;
                adjustment.drain_deadline_ms = current.spec.drain_deadline_ms;
            }
            let backends = [(id.name.clone(), adjustment)].into();
            let request = BackendAdjustments { backends, options: self.request_options(None) };
            let path = format!("{}/backends", Item::Group(&id.group).path());
            self.send(Method::PATCH, &path, &request).await
        };
        match adjusted.await {
            Ok(committed) => Ok(committed),
            Err(failure) => Err(self.explain(failure, &change).await),
        }
    }

    fn request_options(&self, expected_version: Option<String>) -> EditOptions {
        let (force, note) = (self.options.force.clone(), self.options.note());
        EditOptions { expected_version, dry_run: false, force, note }
    }

    async fn send(
        &mut self,
        method: Method,
        path: &str,
        request: &impl Serialize,
    ) -> Result<Committed, Failure> {
        let Response { json, value } = self.client.send(method, path, request).await?;
        let EditResponse { revision, message, unchanged, notes, .. } = value;
        self.notes.extend(notes);
        Ok(if unchanged {
            Committed::Unchanged(revision)
        } else {
            Committed::Changed(Response { json, value: ChangeResponse { revision, message } })
        })
    }

    /// Improves the failure of a request for a single item, with suggestions and hints from the whole configuration.
    async fn explain(&self, failure: Failure, change: &impl Change) -> Failure {
        if matches!(failure.code(), "not-found" | "invalid")
            && let Ok(current) = super::current(self.client).await
            && let Err(detailed) = changed_spec(&current.value.spec, change)
        {
            return detailed;
        }
        failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovered_name_is_one_path_segment() {
        assert_eq!(segment("app@[2001:db8::1]:80/?"), "app@%5B2001:db8::1%5D:80%2F%3F");
    }
}
