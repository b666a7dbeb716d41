//! Implements the director daemon `holdfastd` and its guard.
//!
//! This crate assembles the features, which are in the crates of `node/layers`.
//! Decisions are made in *cores*, modules that do no I/O.
//!
//! | term | meaning |
//! |---|---|
//! | LIP | local IP: a source address of packets to backends, owned by one director |
//! | control group | the Raft group that stores membership and configuration; *the leader* is its leader |
//! | session group, shard | a Raft group that stores sessions |
//! | worker | a thread that forwards packets |
//! | guard | the process that withdraws the routes when the daemon crashes or hangs |
//! | release | the guard's withdrawal of the routes, by closing the TUN device that carries them |
//! | stall | a period in which the daemon did not run, for example because it was suspended |
//! | announcer | the task that decides which routes BIRD, the routing daemon, announces |
//! | planned change | a director's join, drain or undrain, as recorded in the cluster state |
//! | flush | the immediate replication of a director's sessions while it drains or stops |
//! | sweep | the repeated scan of the session table, which proposes changes to the store |
//! | witness | another director that keeps a young (not yet replicated) session in memory |
//! | denial | another director's answer that a session does not exist |
//! | incarnation | a number that increases with each start of a director's daemon |
//! | summary | the status that each director broadcasts |
//! | health version | a numbered, cluster-wide record of which backends are healthy |
//! | binding | a persistence entry, which assigns a client to a backend |
#![deny(unsafe_code)]

pub mod daemon;
