//! Decides whether a pause of the machine overlapped a test's failure. If so, the test's name is appended to the file
//! in `HOLDFAST_PAUSED`, and `run.sh` repeats the test. The check runs at the end of every test, so the file can also
//! name tests that have passed.
//!
//! A *step* lasts from the start of a command or wait until the start of the next command or wait. Only a pause during
//! a test's last step counts, because that is the step in which the test failed.

use std::cell::RefCell;
use std::io::Write;

use holdfast_chaos::clock::now_ms;
use holdfast_chaos::pauses::Pauses;
pub(crate) use holdfast_chaos::pauses::watch;

struct Test {
    /// The test's name, until its failure has been classified.
    name: Option<String>,
    step_began_ms: u64,
    /// The number of nested commands and waits in progress.
    depth: u32,
}

thread_local! {
    static TEST: RefCell<Test> = RefCell::new(Test {
        name: std::thread::current().name().map(str::to_owned),
        step_began_ms: now_ms(),
        depth: 0,
    });
}

impl Test {
    fn classify(&mut self, was_paused: bool) {
        if let (Some(name), Some(path)) = (self.name.take(), std::env::var_os("HOLDFAST_PAUSED"))
            && was_paused
            && let Ok(mut file) = std::fs::File::options().append(true).open(path)
        {
            let _ = file.write_all(format!("{name}\n").as_bytes());
        }
    }

    fn end(&mut self) {
        self.classify(Pauses::measured().disrupt(self.step_began_ms..now_ms()));
    }
}

impl Drop for Test {
    fn drop(&mut self) {
        self.end();
    }
}

/// A command or wait in progress.
pub(crate) struct Step(());

impl Drop for Step {
    fn drop(&mut self) {
        TEST.with_borrow_mut(|test| test.depth -= 1);
    }
}

/// Begins a test step, which is one command or wait. Nested steps count as part of the outermost step.
pub(crate) fn step() -> Step {
    TEST.with_borrow_mut(|test| {
        if test.depth == 0 && !std::thread::panicking() {
            test.step_began_ms = now_ms();
        }
        test.depth += 1;
    });
    Step(())
}

/// Ends the last step, so that a pause during cleanup is not blamed for the failure. Does nothing inside a wait,
/// because that wait may still succeed.
pub(crate) fn failed() {
    TEST.with_borrow_mut(|test| {
        if test.depth <= 1 {
            test.end();
        }
    });
}

/// Records whether a pause overlapped the test's failure. Use this function after running a command that detects pauses
/// itself.
pub fn classify(was_paused: bool) {
    TEST.with_borrow_mut(|test| test.classify(was_paused));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_within_a_wait_share_its_step() {
        let state = || TEST.with_borrow(|test| (test.step_began_ms > 0, test.name.is_some()));
        let wait = step();
        TEST.with_borrow_mut(|test| test.step_began_ms = 0);
        let nested = step();
        failed();
        assert_eq!(state(), (false, true));
        drop((nested, wait));
        let _next = step();
        failed();
        assert_eq!(state(), (true, false));
    }
}
