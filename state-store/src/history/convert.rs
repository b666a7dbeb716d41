//! Rewrites the configurations of all revisions.

use std::sync::Arc;

use holdfast_schema::config::ClusterSpec;

use super::{History, delta};
use crate::codec;
use crate::codec::disk::StoredRevision;

impl History {
    /// Returns the history that results from changing the configuration of every revision.
    pub fn convert(
        &self,
        change: impl Fn(&mut ClusterSpec) -> Result<(), String>,
    ) -> Result<History, String> {
        let (mut original, mut newer, mut revisions) = (Vec::new(), None::<Vec<u8>>, Vec::new());
        for stored in self.0.iter().rev() {
            let damaged = || format!("the record of revision {} is damaged", stored.info.revision);
            original = delta::apply(&original, &stored.content).ok_or_else(damaged)?;
            let mut spec = codec::decode_body(&original).ok_or_else(damaged)?;
            change(&mut spec)?;
            let bytes = codec::encode_body(&spec);
            let content = match &newer {
                Some(newer) => delta::encode(newer, &bytes),
                None => delta::whole(bytes.clone()),
            };
            revisions.push(Arc::new(StoredRevision { info: stored.info.clone(), content }));
            newer = Some(bytes);
        }
        revisions.reverse();
        Ok(History(Arc::new(revisions)))
    }
}
