//! Avoids parsing health messages that have not changed. Directors repeat their report and the current
//! health version every second, and each of these messages lists every backend.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_schema::cluster::DirectorId;

/// The message that each director sent last, and its parsed value.
pub struct LastReceived<T>(BTreeMap<DirectorId, (Vec<u8>, Arc<T>)>);

impl<T> Default for LastReceived<T> {
    fn default() -> Self {
        LastReceived(BTreeMap::new())
    }
}

impl<T> LastReceived<T> {
    /// The value of `message`, if the director's previous message was the same.
    pub fn repeated(&self, from: DirectorId, message: &[u8]) -> Option<Arc<T>> {
        self.0.get(&from).filter(|(last, _)| last == message).map(|(_, value)| value.clone())
    }

    /// Records a director's message, and returns its value.
    pub fn record(&mut self, from: DirectorId, message: Vec<u8>, value: T) -> Arc<T> {
        let value = Arc::new(value);
        self.0.insert(from, (message, value.clone()));
        value
    }

    /// Discards the messages of the directors that `keep` does not select.
    pub fn retain(&mut self, keep: impl Fn(DirectorId) -> bool) {
        self.0.retain(|director, _| keep(*director));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeat_requires_same_director_and_bytes() {
        let (mut received, one, other) = (LastReceived::default(), DirectorId(1), DirectorId(2));
        received.record(one, b"up".to_vec(), true);
        assert_eq!(received.repeated(one, b"up").as_deref(), Some(&true));
        assert_eq!(received.repeated(one, b"down"), None);
        assert_eq!(received.repeated(other, b"up"), None);
        received.retain(|director| director == other);
        assert_eq!(received.repeated(one, b"up"), None);
    }
}
