//! Parses `HOLDFAST_LOG`.

use tracing_subscriber::EnvFilter;

/// Returns the filter for these directives, or for the level `info` if they are missing or invalid.
///
/// A target may name a layer as `holdfast_node::api`, as in releases up to 0.5.0, or as its crate `holdfast_node_api`.
pub fn parse(directives: Option<String>) -> EnvFilter {
    let filter = directives.and_then(|mut text| {
        for layer in ["os", "cluster", "traffic", "backends", "http", "routing", "api"] {
            text =
                text.replace(&format!("holdfast_node::{layer}"), &format!("holdfast_node_{layer}"));
        }
        EnvFilter::builder().parse(text).ok()
    });
    filter.unwrap_or_else(|| EnvFilter::new("info"))
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::layer::SubscriberExt;

    #[test]
    fn targets_of_earlier_releases_select_the_layers() {
        for (directives, expected) in [
            ("holdfast_node=debug", true),
            ("info,holdfast_node::api::admin=debug", true),
            ("holdfast_node_api=debug", true),
            ("holdfast_node=debug,holdfast_node::api=info", false),
            ("holdfast_node::daemon=debug", false),
        ] {
            let log = tracing_subscriber::registry().with(super::parse(Some(directives.into())));
            let _default = tracing::subscriber::set_default(log);
            let is_enabled = enabled!(target: "holdfast_node_api::admin", Level::DEBUG);
            assert_eq!(is_enabled, expected, "{directives}");
        }
    }
}
