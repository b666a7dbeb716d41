//! Builds the sample values for the state and the commands that are encoded by name.

use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::*;

use super::{Samples, name, socket};
use crate::codec::wire::{LogState, Response};

fn secret() -> ClusterSecret {
    ClusterSecret { authentication: BucketKey([29; 16]), storage_key: StorageKeyId(30) }
}

impl Samples {
    pub(crate) fn extensions(&self) -> Extensions {
        if self.0 < 10 {
            return Extensions::default();
        }
        let choices = Choices {
            version: 1,
            active: [(GroupId(2), BackendId(3))].into(),
            on_backup: [GroupId(4)].into(),
            on_priority: [(GroupId(5), 6)].into(),
            srv_ranks: [(BackendId(7), 8)].into(),
            fenced: (self.0 >= 12).then_some(BackendId(33)).into_iter().collect(),
        };
        let drain = Drain { serial: 9, duration_ms: 11, remaining_ms: 10 };
        Extensions {
            choices,
            header_mac_pending: (self.0 >= 11).then_some(24),
            skipped_from: (self.0 >= 11).then_some(DirectorId(25)),
            former: Vec::from_iter((self.0 >= 11).then(|| FormerMember {
                id: DirectorId(26),
                name: "gone".to_owned(),
                address: socket(27),
                key_fingerprint: [28; 32],
                is_informed: false,
                is_stolen: (self.0 >= 12).then_some(true),
            })),
            secret: (self.0 >= 11).then(secret),
            former_lip_owners: (self.0 >= 12)
                .then(|| (socket(31).ip(), DirectorId(32)))
                .into_iter()
                .collect(),
            declared_drains: (self.0 >= 12).then(|| "web/b1".to_owned()).into_iter().collect(),
            tie_breaker: self.members().pop().map(|member| Member { id: DirectorId(16), ..member }),
            stopped: [DirectorId(17)].into(),
            merging: Merging {
                clock: 20,
                agreed: 19,
                stamps: [("token".into(), [("t".into(), 18)].into())].into(),
                differences: [("token t".into(), true)].into(),
                revision: 21,
            },
            drains: Drains { last_serial: 12, backends: [(BackendId(13), drain)].into() },
        }
    }

    pub(super) fn log_response(&self) -> Response {
        let log = LogState {
            replica: 1,
            generation: 2,
            term: 3,
            index: 5,
            applied: 4,
            voters: vec![6],
            requests: vec![RequestId(7)],
        };
        Response::Log { log, incarnation: 8, members: self.members() }
    }

    pub(super) fn extension_commands(&self) -> Vec<(&'static str, ExtensionCommand)> {
        each!(self.0, ExtensionCommand {
            10 ExtensionCommand::Choose(_) => ExtensionCommand::Choose(self.extensions().choices),
            10 ExtensionCommand::CountDown(_) => ExtensionCommand::CountDown([(14, 15)].into()),
            10 ExtensionCommand::Stop(..) => ExtensionCommand::Stop(DirectorId(22), 23),
            11 ExtensionCommand::RequireHeaderMac => ExtensionCommand::RequireHeaderMac,
            11 ExtensionCommand::SuspendHeaderMac => ExtensionCommand::SuspendHeaderMac,
            11 ExtensionCommand::ReplaceSecret(_) => ExtensionCommand::ReplaceSecret(secret()),
            11 ExtensionCommand::Reseal(..) => {
                let item = Samples(11).certificates().items.into_values().next().unwrap();
                ExtensionCommand::Reseal("shop".to_owned(), 31, Box::new(item.content))
            },
        })
    }
}
