//! Describes the predicted effect of a change.

use holdfast_admin::{Forecast, ListenerForecast};

/// The maximum number of lines in each of the two lists: listeners and failed checks.
const MAX_LINES: usize = 10;

/// Returns each line, and whether it is a warning.
pub fn lines(forecast: &Forecast) -> Vec<(bool, String)> {
    let Forecast { listeners, failed_checks, passed_checks, skipped_checks, irreversible, losses } =
        forecast;
    // Omit listeners that have neither backends nor unserved groups, such as a listener that only redirects.
    let mut listeners = Vec::from_iter(
        listeners.iter().filter(|l| l.before + l.after > 0 || !l.unserved_groups.is_empty()),
    );
    listeners
        .sort_by_key(|l| (!l.loses_service, l.unserved_groups.is_empty(), l.before <= l.after));
    let describe = |ListenerForecast { name, before, after, unserved_groups, loses_service }: &ListenerForecast| {
        let effect = match (unserved_groups.join(", "), loses_service) {
            (groups, _) if groups.is_empty() => groups,
            (groups, true) => format!("; new connections to group {groups} will fail"),
            (groups, false) => format!("; group {groups} does not serve yet"),
        };
        (!effect.is_empty(), format!("listener {name}, serving backends: {before} -> {after}{effect}"))
    };
    let mut lines: Vec<_> = listeners.iter().copied().take(MAX_LINES).map(describe).collect();
    lines.extend(
        (listeners.len() > MAX_LINES).then(|| {
            (false, format!("{} more listeners are affected", listeners.len() - MAX_LINES))
        }),
    );
    lines.extend(
        failed_checks
            .iter()
            .take(MAX_LINES)
            .map(|(name, reason)| (true, format!("backend {name} fails its check: {reason}"))),
    );
    if *passed_checks > 0 || *skipped_checks > 0 || !failed_checks.is_empty() {
        let skipped =
            if *skipped_checks > 0 { format!(", {skipped_checks} not run") } else { String::new() };
        lines.push((
            !failed_checks.is_empty(),
            format!(
                "health checks just run: {passed_checks} passed, {} failed{skipped}",
                failed_checks.len()
            ),
        ));
    }
    lines.extend(losses.iter().chain(irreversible).map(|reason| (true, reason.clone())));
    lines
}
