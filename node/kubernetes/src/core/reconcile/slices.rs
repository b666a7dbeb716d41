//! Indexes EndpointSlices by the name of their service.

use std::collections::BTreeMap;

use crate::core::objects::EndpointSlice;
use crate::core::scope::service_name;

#[derive(Default)]
pub struct Slices {
    /// The slices by service and UID.
    slices: BTreeMap<(String, String), EndpointSlice>,
    /// Maps each slice's UID to the name of its service. When a slice's label changes, this map gives the service to
    /// which the slice used to belong.
    services: BTreeMap<String, String>,
}

impl Slices {
    /// Stores or removes a slice, and returns the affected services.
    pub fn update(&mut self, slice: EndpointSlice, exists: bool) -> Vec<String> {
        let uid = slice.metadata.uid.clone();
        let old = self.services.remove(&uid);
        if let Some(old) = &old {
            self.slices.remove(&(old.clone(), uid.clone()));
        }
        let label = slice.metadata.labels.get("kubernetes.io/service-name").filter(|_| exists);
        let new = label.map(|name| service_name(&slice.metadata.namespace, name));
        if let Some(new) = &new {
            self.services.insert(uid.clone(), new.clone());
            self.slices.insert((new.clone(), uid), slice);
        }
        old.into_iter().chain(new).collect()
    }

    pub fn of(&self, service: &str) -> Vec<&EndpointSlice> {
        let following = self.slices.range((service.to_owned(), String::new())..);
        following.take_while(|((name, _), _)| name == service).map(|(_, slice)| slice).collect()
    }
}
