//! Defines a callback that wakes the thread or task that waits for an event.

use std::sync::OnceLock;

/// A callback that is set at most once. It must not block, because workers may call it.
#[derive(Default)]
pub struct Hook(OnceLock<Box<dyn Fn() + Send + Sync>>);

impl Hook {
    /// Sets the callback, unless it is set already.
    pub fn set(&self, callback: impl Fn() + Send + Sync + 'static) {
        let _ = self.0.set(Box::new(callback));
    }

    /// Makes the hook unpark the calling thread.
    pub fn set_unpark(&self) {
        let thread = std::thread::current();
        self.set(move || thread.unpark());
    }

    pub(crate) fn call(&self) {
        self.0.get().inspect(|callback| callback());
    }
}

impl std::fmt::Debug for Hook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hook")
    }
}
