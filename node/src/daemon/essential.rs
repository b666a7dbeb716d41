//! Marks threads and tasks as essential. If an essential thread or task terminates unexpectedly, the daemon exits.

use std::future::Future;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

/// A marker that a thread or task holds while it runs. Dropping the marker, also during a panic, stops the daemon with
/// an error unless the daemon is already stopping. Stopping is safer than running on without the task: a director that
/// has silently stopped replicating, for example, does more harm than one that is down.
pub struct Essential {
    name: &'static str,
    stopping: Box<dyn Fn() -> bool + Send>,
    fail: mpsc::Sender<anyhow::Error>,
}

impl Essential {
    /// Creates the marker for the thread or task named `name`. When the marker is dropped, an error is sent to `fail`
    /// unless `stopping` returns true.
    pub fn new(
        name: &'static str,
        stopping: impl Fn() -> bool + Send + 'static,
        fail: mpsc::Sender<anyhow::Error>,
    ) -> Self {
        Essential { name, stopping: Box::new(stopping), fail }
    }

    /// Spawns `work` as an essential task.
    pub fn spawn(self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(work));
    }

    /// Not generic, so that tokio's code for a task is compiled once.
    fn spawn_boxed(self, work: BoxFuture<'static, ()>) {
        tokio::spawn(async move {
            let essential = self;
            work.await;
            drop(essential);
        });
    }

    /// Runs `work` on a new thread. The daemon exits if that thread terminates unexpectedly.
    pub fn spawn_thread(
        self,
        name: &str,
        work: impl FnOnce() + Send + 'static,
    ) -> std::io::Result<()> {
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread.spawn(move || {
            let _essential = self;
            work();
        })?;
        Ok(())
    }
}

impl Drop for Essential {
    fn drop(&mut self) {
        if !(self.stopping)() {
            // If the channel is full, another failure is already stopping the daemon.
            let _ = self.fail.try_send(anyhow::anyhow!("{} terminated unexpectedly", self.name));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_is_reported_but_exit_while_stopping_is_not() {
        let (fail, mut failures) = mpsc::channel(4);
        Essential::new("one", || true, fail.clone()).spawn(async {});
        Essential::new("two", || false, fail.clone()).spawn(async { panic!("provoked") });
        drop(fail);
        let message = failures.recv().await.map(|e| e.to_string());
        assert_eq!(message.as_deref(), Some("two terminated unexpectedly"));
        assert!(failures.recv().await.is_none(), "only the task that panicked is reported");
    }
}
