//! Declares the top-level keys of a cluster file.

use super::{GROUP, Key, Kind, LISTENER, OWNER, SITE, Section};
use crate::config::limits;

/// The top-level keys of a cluster file.
pub static CLUSTER: Section = Section {
    title: "",
    intro: "The cluster's services. `holdfast apply -f FILE` shows the changes and applies them to all directors.",
    parts: &[&[
        Key::new(
            "kind",
            Kind::OneOf(&["cluster"]),
            "The kind of file. Write this key first.",
        ).required(),
        Key::new(
            "revision",
            Kind::Integer(limits::REVISION),
            "The configuration revision that the file was made from; `holdfast config show` writes it. `holdfast \
             apply` refuses the file when the configuration has changed since, unless `--overwrite` is given.",
        ).absent("the file applies to any revision"),
        Key::new(
            "lip-pool",
            Kind::Prefixes,
            "The prefixes from which LIPs are allocated. Only Holdfast may use them. In LAN mode they lie in the \
             directors' subnet, and with BGP outside it. The pool has at most 65,536 addresses, so an IPv6 \
             prefix must be /112 or longer. Required if there is a listener.",
        ).default("[]"),
        Key::new(
            "lips-per-director",
            Kind::Integer(limits::LIPS_PER_DIRECTOR),
            "The number of LIPs for each director. One LIP supports about 64,000 sessions to each backend.",
        ).default("2"),
        Key::new(
            "session-copies",
            Kind::OneOf(&["3", "5", "all"]),
            "The number of directors that store each replicated session. With 3, sessions survive one failure at a \
             time, and otherwise two. A cluster with more directors than copies holds more sessions than one machine.",
        ).default("5"),
        Key::new(
            "site",
            Kind::Tables(&SITE),
            "The web sites.",
        ).absent("no sites"),
        Key::new(
            "listener",
            Kind::Tables(&LISTENER),
            "The listeners.",
        ).absent("no listeners"),
        Key::new(
            "group",
            Kind::Tables(&GROUP),
            "The server groups.",
        ).absent("no groups"),
        Key::new(
            "owner",
            Kind::Tables(&OWNER),
            "The owners, which create services of their own.",
        ).absent("no owners"),
    ]],
    unsupported: &[],
};
