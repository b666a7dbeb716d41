//! Builds the sample values for the state and the commands that are encoded by name.

use holdfast_schema::cluster::*;

use super::{Samples, name};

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
        };
        let drain = Drain { serial: 9, duration_ms: 11, remaining_ms: 10 };
        Extensions {
            choices,
            drains: Drains { last_serial: 12, backends: [(BackendId(13), drain)].into() },
        }
    }

    pub(super) fn extension_commands(&self) -> Vec<(&'static str, ExtensionCommand)> {
        each!(self.0, ExtensionCommand {
            10 ExtensionCommand::Choose(_) => ExtensionCommand::Choose(self.extensions().choices),
            10 ExtensionCommand::CountDown(_) => ExtensionCommand::CountDown([(14, 15)].into()),
        })
    }
}
