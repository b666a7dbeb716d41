//! Runs a task and catches errors, panics and termination signals, so that the caller can always clean up.

use anyhow::{Result, anyhow};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// How the task ended.
#[derive(Debug)]
pub enum Outcome<T> {
    /// The work completed. A panic is reported as an error.
    Done(Result<T>),
    /// A signal interrupted the work. The value is the exit code to use.
    Interrupted(u8),
}

/// Runs `work` until it completes or a termination signal arrives. The signal handlers stay installed after this
/// function returns, so a second Ctrl-C does not interrupt the cleanup.
pub async fn run_interruptible<T: 'static>(
    work: impl Future<Output = Result<T>> + 'static,
) -> Result<Outcome<T>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut task = tokio::task::spawn_local(work);
    let code = tokio::select! {
        ended = &mut task => return Ok(Outcome::Done(match ended {
            Ok(result) => result,
            Err(error) => Err(anyhow!("the program panicked, which is a bug: {error}")),
        })),
        () = wait_for_signal(&mut interrupt) => 130,
        () = wait_for_signal(&mut terminate) => 143,
        () = wait_for_signal(&mut hangup) => 129,
    };
    task.abort();
    // Wait until the aborted task has dropped all its resources.
    task.await.ok();
    Ok(Outcome::Interrupted(code))
}

async fn wait_for_signal(signal: &mut Signal) {
    if signal.recv().await.is_none() {
        std::future::pending::<()>().await;
    }
}
