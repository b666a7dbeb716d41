//! Avoids encoding and parsing health messages that have not changed. Directors repeat their report and the current
//! health version every second, and each of these messages lists every backend.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_schema::cluster::DirectorId;

/// The encoding of the value that was sent last.
pub struct LastSent<T>(Option<(Arc<T>, Vec<u8>)>);

impl<T> Default for LastSent<T> {
    fn default() -> Self {
        LastSent(None)
    }
}

impl<T> LastSent<T> {
    /// Returns the encoding of `value`. Calls `encode` unless `value` is the same allocation as in the previous call.
    pub fn encoded(&mut self, value: &Arc<T>, encode: impl FnOnce(&T) -> Vec<u8>) -> Vec<u8> {
        self.0.take_if(|(last, _)| !Arc::ptr_eq(last, value));
        self.0.get_or_insert_with(|| (value.clone(), encode(value))).1.clone()
    }
}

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
    fn only_a_new_value_is_encoded() {
        let (mut sent, first) = (LastSent::default(), Arc::new(1u8));
        assert_eq!(sent.encoded(&first, |n| vec![*n]), [1]);
        assert_eq!(sent.encoded(&first, |_| panic!("encoded twice")), [1]);
        assert_eq!(sent.encoded(&Arc::new(2), |n| vec![*n]), [2]);
    }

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
