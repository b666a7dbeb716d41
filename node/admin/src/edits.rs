//! Defines the admin API's types for reading and changing a single listener, group or backend.

use std::collections::BTreeMap;

use holdfast_schema::cluster::BackendAdjustment;
use serde::{Deserialize, Serialize};

use super::{ChangeNote, SessionCount};

/// A site, listener, group or backend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "{T}Document"))]
pub struct ItemDocument<T> {
    /// The configuration's revision.
    pub revision: u64,
    /// Identifies the item's settings. It changes only when they change.
    pub version: String,
    /// The item's settings.
    pub spec: T,
    /// The key level of the responding director.
    pub key_level: u16,
}

/// The options of a change to a single listener, group or backend.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EditOptions {
    /// If set, the change is refused unless the item still has this `version`. The empty string requires that the item
    /// does not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_version: Option<String>,
    /// Whether to validate the change without making it.
    #[serde(default)]
    pub dry_run: bool,
    /// The operator's reason for a change that ends live sessions, stops a service or cannot be undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
    /// The description of the new revision.
    #[serde(default)]
    pub note: ChangeNote,
}

/// Request to create or replace a site, listener, group or backend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "{T}Change"))]
#[serde(deny_unknown_fields)]
pub struct ItemChange<T> {
    /// The item's new settings. Their `name` must equal the name in the path.
    pub spec: T,
    /// The client's key level, which identifies the configuration keys that the client knows. If this field is set, any
    /// of those keys that the request omits is reset to its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_level: Option<u16>,
    /// The options.
    #[serde(flatten)]
    pub options: EditOptions,
}

/// Request to drain, undrain or weight some backends of a group, in one revision. `expected_version` refers to the group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackendAdjustments {
    /// The changes, by the backend's name.
    pub backends: BTreeMap<String, BackendAdjustment>,
    /// The options.
    #[serde(flatten)]
    pub options: EditOptions,
}

/// The result of a change of the configuration, or of its dry run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EditResponse {
    /// The configuration's revision after the change.
    pub revision: u64,
    /// One sentence that describes what was done.
    pub message: String,
    /// Whether the configuration already had the requested content, so that no revision was created.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
    /// The live sessions that the change would end. This field is set only in the dry run of a change that removes
    /// listeners or backends. If the change would end sessions, even its dry run is refused without `force`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_sessions: Option<SessionCount>,
    /// Warnings about new settings that are probably unintended. They are reported for a change of a single item.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The effect on new connections. Only a dry run reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<Forecast>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn misspelt_dry_run_is_refused_instead_of_applied() {
        for (option, is_valid) in [("dry_run", true), ("dryrun", false)] {
            let options = [
                from_value::<EditOptions>(json!({ option: true })),
                from_value::<ItemChange<u8>>(json!({ "spec": 1, option: true })).map(|c| c.options),
                from_value::<BackendAdjustments>(json!({ "backends": {}, option: true }))
                    .map(|c| c.options),
            ];
            assert_eq!(
                options.map(|read| read.ok().map(|o| o.dry_run)),
                [is_valid.then_some(true); 3]
            );
        }
    }
}

/// All listeners, all groups, or all backends of a group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "{T}List"))]
pub struct ItemList<T> {
    /// The items, in the order of the configuration.
    pub items: Vec<ItemDocument<T>>,
}

/// The effect of a change on new connections.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Forecast {
    /// The listeners that change, or whose groups do.
    pub listeners: Vec<ListenerForecast>,
    /// The reasons why new, changed or undrained backends have just failed their check, by `GROUP/NAME`.
    pub failed_checks: BTreeMap<String, String>,
    /// The number of new, changed or undrained backends that have passed their check.
    pub passed_checks: u32,
    /// The number of new, changed or undrained backends that were not checked, because there are too many or the check
    /// took too long.
    pub skipped_checks: u32,
    /// The reason why the change prevents a downgrade or a rollback. Such a change needs `force`, also in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub irreversible: Option<String>,
    /// The ways in which clients would fail although backends serve. Such a change needs `force`, also in a dry run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<String>,
}

/// The backends that receive a listener's new connections.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ListenerForecast {
    /// The listener's name.
    pub name: String,
    /// The number of serving backends before the change.
    pub before: u32,
    /// The number of serving backends after the change.
    pub after: u32,
    /// The listener's groups that have no serving backend after the change.
    pub unserved_groups: Vec<String>,
    /// Whether clients that are served now would fail. Such a change needs `force`, also in a dry run.
    pub loses_service: bool,
}

/// The result of a health check that began after the request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CheckResult {
    /// The reason why the backend is not ready; `None` if it has passed the check and is healthy.
    pub failure: Option<String>,
    /// The number of successive checks that a backend must pass to become healthy.
    pub rise: u8,
    /// The interval between the regular checks.
    pub interval_ms: u32,
}
