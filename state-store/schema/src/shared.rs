//! Lets successive versions of the cluster state share the parts that have not changed.
//!
//! What is derived from an unchanged list is shared with it. Publishing and saving a state remain linear in the number
//! of items, and a proxy always receives its whole configuration.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use bincode::config::{Config, Endianness, IntEncoding};
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::enc::write::Writer;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A copy-on-write wrapper: clones share one allocation until a clone is modified. It is encoded like the plain value.
///
/// Clones also share a `D` that is derived from the value. A modification discards it.
pub struct Shared<T: Eq, D = ()>(Arc<Version<T, D>>);

struct Version<T, D> {
    value: T,
    derived: OnceLock<D>,
}

/// What is derived from a long list of named items, each part on first use.
#[derive(Default)]
pub struct ListCache {
    encoding: OnceLock<Encoding>,
    positions: OnceLock<HashMap<String, usize>>,
}

struct Encoding {
    integers: IntEncoding,
    endianness: Endianness,
    bytes: Option<Vec<u8>>,
}

impl<T: Clone, D> Clone for Version<T, D> {
    fn clone(&self) -> Self {
        Version { value: self.value.clone(), derived: OnceLock::new() }
    }
}

impl<T: Eq, D> Shared<T, D> {
    /// Whether one value is an unchanged clone of the other.
    pub fn is_shared_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// The derived value. `derive` is called only if no clone has called it before.
    pub(crate) fn derived(&self, derive: impl FnOnce(&T) -> D) -> &D {
        self.0.derived.get_or_init(|| derive(self))
    }
}

impl<T: Eq> Shared<Vec<T>, ListCache> {
    fn cache(&self) -> &ListCache {
        self.derived(|_| ListCache::default())
    }

    /// The first item with this name. All callers must pass the same `name_of` for one list.
    pub(crate) fn named(&self, name: &str, name_of: fn(&T) -> &String) -> Option<&T> {
        let entry = |(at, item)| (name_of(item).clone(), at);
        let index = || self.iter().enumerate().rev().map(entry).collect();
        self.get(*self.cache().positions.get_or_init(index).get(name)?)
    }
}

impl<T: Eq, D> Clone for Shared<T, D> {
    fn clone(&self) -> Self {
        Shared(self.0.clone())
    }
}

impl<T: Eq + Default, D> Default for Shared<T, D> {
    fn default() -> Self {
        T::default().into()
    }
}

impl<T: Eq, D> PartialEq for Shared<T, D> {
    fn eq(&self, other: &Self) -> bool {
        self.is_shared_with(other) || **self == **other
    }
}

impl<T: Eq, D> Eq for Shared<T, D> {}

impl<T: Eq, D> From<T> for Shared<T, D> {
    fn from(value: T) -> Self {
        Shared(Arc::new(Version { value, derived: OnceLock::new() }))
    }
}

impl<T: Eq, D, const N: usize> From<[T; N]> for Shared<Vec<T>, D> {
    fn from(items: [T; N]) -> Self {
        Self::from_iter(items)
    }
}

impl<K: Ord, V: Eq, D, const N: usize> From<[(K, V); N]> for Shared<BTreeMap<K, V>, D> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<T: Eq, D> Deref for Shared<T, D> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: Eq + Clone, D> DerefMut for Shared<T, D> {
    fn deref_mut(&mut self) -> &mut T {
        let version = Arc::make_mut(&mut self.0);
        version.derived.take();
        &mut version.value
    }
}

impl<T: Eq + std::fmt::Debug, D> std::fmt::Debug for Shared<T, D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        T::fmt(self, f)
    }
}

impl<T: Eq + FromIterator<I>, I, D> FromIterator<I> for Shared<T, D> {
    fn from_iter<A: IntoIterator<Item = I>>(items: A) -> Self {
        T::from_iter(items).into()
    }
}

impl<T: Eq + Clone + IntoIterator, D> IntoIterator for Shared<T, D> {
    type Item = T::Item;
    type IntoIter = T::IntoIter;

    fn into_iter(self) -> T::IntoIter {
        Arc::unwrap_or_clone(self.0).value.into_iter()
    }
}

impl<'s, T: Eq, D> IntoIterator for &'s Shared<Vec<T>, D> {
    type Item = &'s T;
    type IntoIter = std::slice::Iter<'s, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'s, T: Eq + Clone, D> IntoIterator for &'s mut Shared<Vec<T>, D> {
    type Item = &'s mut T;
    type IntoIter = std::slice::IterMut<'s, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl<'s, K: Eq, V: Eq, D> IntoIterator for &'s Shared<BTreeMap<K, V>, D> {
    type Item = (&'s K, &'s V);
    type IntoIter = std::collections::btree_map::Iter<'s, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<T: Eq + Encode> Encode for Shared<T> {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        T::encode(self, to)
    }
}

impl<T: Eq + Encode> Encode for Shared<Vec<T>, ListCache> {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let config = *to.config();
        let known = self.cache().encoding.get_or_init(|| Encoding {
            integers: config.int_encoding(),
            endianness: config.endianness(),
            bytes: bincode::encode_to_vec(&**self, config).ok(),
        });
        let fits =
            known.integers == config.int_encoding() && known.endianness == config.endianness();
        match &known.bytes {
            Some(bytes) if fits => to.writer().write(bytes),
            _ => Vec::encode(self, to),
        }
    }
}

impl<Context, T: Eq + Decode<Context>, D> Decode<Context> for Shared<T, D> {
    fn decode<R: Decoder<Context = Context>>(from: &mut R) -> Result<Self, DecodeError> {
        T::decode(from).map(Self::from)
    }
}

impl<'de, Context, T: Eq + Decode<Context>, D> bincode::BorrowDecode<'de, Context>
    for Shared<T, D>
{
    fn borrow_decode<R: bincode::de::BorrowDecoder<'de, Context = Context>>(
        from: &mut R,
    ) -> Result<Self, DecodeError> {
        Self::decode(from)
    }
}

impl<T: Eq + Serialize, D> Serialize for Shared<T, D> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        T::serialize(self, to)
    }
}

impl<'de, T: Eq + Deserialize<'de>, D> Deserialize<'de> for Shared<T, D> {
    fn deserialize<R: Deserializer<'de>>(from: R) -> Result<Self, R::Error> {
        T::deserialize(from).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clone_is_shared_until_it_is_changed() {
        let original: Shared<_> = vec![1, 2].into();
        let mut clone = original.clone();
        assert!(clone.is_shared_with(&original));
        clone.push(3);
        assert_eq!((original.as_slice(), clone.as_slice()), (&[1, 2][..], &[1, 2, 3][..]));
    }

    #[test]
    fn value_is_derived_once_for_each_change() {
        let mut list: Shared<Vec<u8>, usize> = [1, 2].into();
        assert_eq!(*list.clone().derived(Vec::len), 2);
        assert_eq!(*list.derived(|_| unreachable!()), 2);
        list.push(3);
        assert_eq!(*list.derived(Vec::len), 3);
    }

    #[test]
    fn item_is_found_by_name_after_each_change() {
        let mut list: Shared<Vec<(String, u8)>, ListCache> = [("a".to_owned(), 1)].into();
        assert_eq!(list.named("b", |item| &item.0), None);
        list.splice(..0, [("b".to_owned(), 2), ("b".to_owned(), 3)]);
        assert_eq!(["a", "b"].map(|name| list.named(name, |item| &item.0).unwrap().1), [1, 2]);
    }

    #[test]
    fn kept_encoding_equals_the_plain_one_in_any_configuration() {
        fn encodings(value: &impl Encode) -> [Vec<u8>; 2] {
            let fixed = bincode::encode_to_vec(value, bincode::config::legacy());
            [fixed, bincode::encode_to_vec(value, bincode::config::standard())].map(Result::unwrap)
        }
        let mut list: Shared<Vec<u32>, ListCache> = Shared::default();
        for item in [1, 70_000] {
            list.push(item);
            assert_eq!(encodings(&list), encodings(&*list));
        }
    }
}
