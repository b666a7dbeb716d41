//! Computes how long to wait between two crashes of the same daemon. A daemon that crashes twice in a row, each time
//! within a minute of its start, restarts with empty session tables, because the tables may have caused the crashes
//! (`restart_recovery.rs` in `director`). The fault tests do not cover that case, so they delay the second crash until
//! the daemon has run for long enough.

use super::facts::StepFacts;

/// The uptime after which a daemon no longer blames a crash on its session tables, plus a margin, in milliseconds.
const MIN_UPTIME_MS: u64 = 62_000;

/// Returns the number of milliseconds by which the next crash of `directors` must be delayed. `began_ms` is the time at
/// which their daemons were first started.
pub fn wait_ms(facts: &[StepFacts], directors: &[String], began_ms: u64, now_ms: u64) -> u64 {
    let wait = |director: &String| {
        let (mut started_ms, mut crashed_early) = (began_ms, false);
        let is_restarting_crash = |step: &&StepFacts| step.name.is_crash() && step.name.restarts();
        for crash in
            facts.iter().filter(is_restarting_crash).filter(|step| step.failed.contains(director))
        {
            crashed_early = crash.begin_ms < started_ms + MIN_UPTIME_MS;
            started_ms = crash.repaired_ms;
        }
        if crashed_early { (started_ms + MIN_UPTIME_MS).saturating_sub(now_ms) } else { 0 }
    };
    directors.iter().map(wait).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::steps::StepName;

    #[test]
    fn second_consecutive_crash_is_delayed() {
        let crash = |name, failed: &str, begin_ms, repaired_ms| StepFacts {
            failed: [failed.to_owned()].into(),
            repaired_ms,
            ..StepFacts::for_test(name, begin_ms)
        };
        let wait =
            |facts: &[StepFacts], now_ms| wait_ms(facts, &["d1".into(), "d2".into()], 0, now_ms);
        let early = crash(StepName::KillDaemon, "d2", 40_000, 45_000);
        assert_eq!(wait(&[], 30_000), 0);
        assert_eq!(wait(std::slice::from_ref(&early), 60_000), 45_000 + MIN_UPTIME_MS - 60_000);
        assert_eq!(wait(std::slice::from_ref(&early), 120_000), 0);
        assert_eq!(wait(&[crash(StepName::KillDaemon, "d3", 40_000, 45_000)], 60_000), 0);
        assert_eq!(wait(&[crash(StepName::HangDaemon, "d2", 40_000, 45_000)], 60_000), 0);
        // No delay is needed if the daemon had run for long enough before it crashed.
        assert_eq!(wait(&[crash(StepName::KillDaemon, "d2", 90_000, 95_000)], 99_000), 0);
        let late = crash(StepName::DamageLog, "d2", 200_000, 205_000);
        assert_eq!(wait(&[early, late], 210_000), 0);
    }
}
