//! Lists the rules that differ in formats older than [`Format::OLDEST_SERVED`].
//!
//! A stored log may begin in any format, and each entry must have the effect that it had when it was written. The
//! control group also runs in such a format until the [gate](super::format::gate) has switched it. Each function
//! therefore says whether a rule applies in a format. Nothing here may change.

use holdfast_schema::config::Restrictions;
use holdfast_schema::format::Format;

/// The first format that can store the control group's generation, and therefore the result of a recovery.
pub const WITH_GENERATIONS: Format = Format::SECOND;

/// The first format that [has extensions](has_extensions).
pub const WITH_EXTENSIONS: Format = Format::TENTH;

/// Whether every replica validates configurations and new directors, instead of only the leader.
pub fn replicas_validate(format: Format) -> bool {
    format == Format::FIRST
}

/// What a configuration may not contain.
pub fn restrictions(format: Format) -> Restrictions {
    Restrictions {
        only_ipv4_full_nat: format < Format::THIRD,
        only_first_keys: format < Format::FOURTH,
        only_short_timeouts: format < Format::ELEVENTH,
    }
}

/// Whether a member that has lost its control log can return with a new replica.
pub fn replaces_replicas(format: Format) -> bool {
    format >= Format::SECOND
}

/// Whether each director has LIPs of each address family.
pub fn separates_families(format: Format) -> bool {
    format >= Format::THIRD
}

/// Whether backends that must be neighbours of the directors are checked against their subnets.
pub fn checks_neighbours(format: Format) -> bool {
    format >= Format::THIRD
}

/// Whether the rules and hints of LAN mode exist.
pub fn has_lan_mode(format: Format) -> bool {
    format >= Format::SIXTH
}

/// Whether revisions are recorded. A take-over depends on them.
pub fn keeps_history(format: Format) -> bool {
    format >= Format::SIXTH
}

/// Whether the state has extensions: a tie-breaker, the countdowns of drains, and the stamps and differences of merges.
pub fn has_extensions(format: Format) -> bool {
    format >= WITH_EXTENSIONS
}

/// Whether removed members and the IDs that a take-over has skipped are recorded.
pub fn records_former_members(format: Format) -> bool {
    format >= Format::ELEVENTH
}

/// Whether a join token can admit a director of any name.
pub fn admits_any_name(format: Format) -> bool {
    format >= Format::ELEVENTH
}

/// Whether a joining director receives quarantined LIPs.
pub fn inherits_lips(format: Format) -> bool {
    format >= Format::ELEVENTH
}

/// Whether a LIP is refused as a service's VIP.
pub fn reserves_lips(format: Format) -> bool {
    format >= Format::ELEVENTH
}

/// Whether an ACME account outlives its last certificate.
pub fn keeps_unused_accounts(format: Format) -> bool {
    format >= Format::ELEVENTH
}

/// Whether PROXY headers for the proxies have a MAC.
pub fn authenticates_headers(format: Format) -> bool {
    format >= Format::ELEVENTH
}
