//! Builds the sample values for owners and their services.

use holdfast_schema::cluster::{
    BackendId, Service, ServiceChange, ServiceCommand, ServiceName, ServiceSpec, Services,
};
use holdfast_schema::config::{GroupSpec, ListenerSpec, OwnerSpec};

use super::{Samples, name, socket};

fn service_name() -> ServiceName {
    ServiceName { owner: "o1".into(), name: "s1".into() }
}

fn service() -> ServiceSpec {
    ServiceSpec {
        listeners: vec![ListenerSpec::default()],
        groups: vec![GroupSpec::new("g1")],
        sharing_key: Some("key".into()),
        origin: "origin".into(),
    }
}

impl Samples {
    pub(super) fn owners(&self) -> Vec<OwnerSpec> {
        let vip_pool = vec!["192.0.2.0/29".parse().unwrap()].into();
        let owner =
            OwnerSpec { name: "o1".into(), vip_pool, max_listeners: 3, ..Default::default() };
        Vec::from_iter((self.0 >= 8).then_some(owner))
    }

    pub(super) fn services(&self) -> Services {
        if self.0 < 8 {
            return Services::default();
        }
        let service =
            Service { generation: 4, spec: service(), vips: vec![socket(1).ip()], deleted: true };
        Services { version: 5, all: [(service_name(), service.into())].into() }
    }

    /// Returns a sample of each `ServiceCommand` variant.
    pub(super) fn service_commands(&self) -> Vec<(&'static str, ServiceCommand)> {
        let preferred_vips = vec![socket(2).ip()];
        let change =
            ServiceChange { spec: service(), expected_generation: Some(6), preferred_vips };
        each!(self.0, ServiceCommand {
            8 ServiceCommand::Put(..) => ServiceCommand::Put(service_name(), Box::new(change)),
            8 ServiceCommand::Delete(..) => ServiceCommand::Delete(service_name(), Some(7)),
            8 ServiceCommand::Retire(_) => ServiceCommand::Retire([BackendId(8)].into()),
        })
    }
}
