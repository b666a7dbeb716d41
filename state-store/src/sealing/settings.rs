//! Replaces the free text of each table of the configuration with one sealed value.
//!
//! The value has a key that no release defines, so the state machine keeps it as [unknown](Settings::unknown).

use holdfast_schema::cluster::ServiceSpec;
use holdfast_schema::config::keys::{Key, Kind, Section};
use holdfast_schema::config::{ClusterSpec, Fields, Settings, Value};

use super::{DAMAGED, Sealing};
use crate::codec;

const SEALED: &str = "(sealed)";

/// The keys with free text that the state machine reads. They hold only names and addresses.
const READ_BY_STATE_MACHINE: [&str; 2] = ["certificates", "drained"];

fn may_be_secret(key: &Key) -> bool {
    matches!(key.kind, Kind::Text | Kind::Texts) && !READ_BY_STATE_MACHINE.contains(&key.name)
}

impl Sealing {
    pub(super) fn spec(&self, spec: &mut ClusterSpec) -> Result<(), String> {
        spec.sites.iter_mut().try_for_each(|site| self.item(site))?;
        spec.listeners.iter_mut().try_for_each(|listener| self.item(listener))?;
        spec.groups.iter_mut().try_for_each(|group| self.item(group))
    }

    pub(super) fn service(&self, spec: &mut ServiceSpec) -> Result<(), String> {
        spec.listeners.iter_mut().try_for_each(|listener| self.item(listener))?;
        spec.groups.iter_mut().try_for_each(|group| self.item(group))
    }

    pub(super) fn item<T: Settings>(&self, item: &mut T) -> Result<(), String> {
        let mut fields = item.to_fields("");
        if self.table(T::section(), &mut fields)? {
            *item = T::from_fields(fields);
        }
        Ok(())
    }

    /// Converts a table and the tables within it. Returns whether anything has changed.
    fn table(&self, section: &Section, fields: &mut Fields) -> Result<bool, String> {
        let (mut secrets, mut has_changed) = (Fields::new(), false);
        for key in section.keys() {
            if self.seals() && may_be_secret(key) {
                secrets.extend(fields.remove_entry(key.name));
            } else if let Kind::Table(inner) | Kind::Tables(inner) | Kind::Overrides(inner) =
                key.kind
                && let Some(value) = fields.get_mut(key.name)
            {
                has_changed |= self.nested(inner, value)?;
            }
        }
        if !secrets.is_empty() {
            let sealed = self.encrypt(codec::encode_body(&secrets));
            fields.insert(SEALED.to_owned(), Value::Text(sealed));
            return Ok(true);
        }
        if !self.seals()
            && let Some(sealed) = fields.remove(SEALED)
        {
            let bytes = self.decrypt(sealed.as_text().ok_or(DAMAGED)?)?;
            fields.extend(codec::decode_body::<Fields>(&bytes).ok_or(DAMAGED)?);
            return Ok(true);
        }
        Ok(has_changed)
    }

    fn nested(&self, section: &Section, value: &mut Value) -> Result<bool, String> {
        match value {
            Value::Table(fields) => self.table(section, fields),
            Value::List(items) => {
                let mut has_changed = false;
                for item in items {
                    has_changed |= self.nested(section, item)?;
                }
                Ok(has_changed)
            }
            _ => Ok(false),
        }
    }
}
