//! Implements `holdfast cluster`, whose subcommands create, back up, recover and maintain a cluster.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use holdfast_admin::{
    BackendCertificate, CertificateRequest, ChangeResponse, ForceRequest, HoldRequest, InitRequest,
};
use hyper::Method;
use serde_json::json;

use super::editing::Force;
use super::node::send_and_print;
use super::{Context, recovery};
use crate::failure::Failure;
use crate::private_file;
use crate::values;

/// Commands for the whole cluster.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Create a cluster on this director; other directors then join it
    ///
    /// With `--from`, restores a cluster from a backup after all its directors were lost. The old directors are no
    /// longer members, and must not be restarted with their old data.
    Init {
        /// Number of session groups (Raft shards); cannot be changed later
        #[arg(long, default_value_t = 64, value_name = "N", conflicts_with = "from",
              value_parser = clap::value_parser!(u16).range(1..=64))]
        shards: u16,
        /// Restore from this file, which `holdfast cluster backup` created
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        /// Read the backup's passphrase from this file instead of prompting for it
        #[arg(long, value_name = "FILE", requires = "from")]
        passphrase_file: Option<PathBuf>,
    },
    /// Save the members, configuration and keys to a file that is protected by a passphrase
    ///
    /// If all directors are lost, `cluster init --from` restores the cluster from this file. Sessions are not saved.
    Backup {
        /// The backup file; an existing file is replaced
        file: PathBuf,
        /// Read the passphrase from this file instead of prompting for it
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
    /// Make this director of a pair accept changes while the other one is down
    ///
    /// The other director stays a member, and rejoins by itself when it returns. If both were changed meanwhile, the
    /// changes are merged, and `holdfast status` lists what was replaced.
    TakeOver,
    /// Recover the control group after a majority of the directors is permanently lost
    ///
    /// Without `--lost`, shows which directors respond and which command to run. With `--lost`, removes those directors
    /// and re-creates the control group from this director's data. The lost directors must never be restarted with
    /// their old data.
    Recover {
        /// A director that is permanently lost; repeat the option for each director
        #[arg(long, value_name = "NAME", value_parser = values::name)]
        lost: Vec<String>,
        /// The reason for the recovery, which is recorded
        #[arg(long, value_name = "REASON", value_parser = values::reason, requires = "lost")]
        force: Option<String>,
    },
    /// Replace the cluster's CA; after a theft, use `node remove --stolen` instead
    ///
    /// Connections are not interrupted, and every director renews its certificate automatically. Unused join tokens
    /// become invalid. The backends' certificates and all tokens of the admin API do too, so the command needs `--force`
    /// if the director has `backends-address` or the cluster has tokens.
    RotateCa(Force),
    /// Create a certificate with which `holdfast-backend` fetches the cluster's addresses and listeners from directors
    ///
    /// Writes `backend.crt`, `backend.key` and `ca.crt` to the folder. The certificate is valid until the CA is
    /// replaced.
    BackendCertificate {
        /// A descriptive name for the backend
        #[arg(value_parser = values::name)]
        name: String,
        /// The output folder; existing files are replaced
        #[arg(long, value_name = "FOLDER", default_value = ".")]
        folder: PathBuf,
    },
    /// Keep the cluster at its current data format, so that directors can be downgraded to the previous release
    ///
    /// By default, the cluster switches to a newer format when a change first needs it, or once all members have
    /// supported it for seven days. The hold prevents both. It lasts until `release-format`, even if the director that
    /// received this command restarts.
    HoldFormat,
    /// End this director's hold, and switch to the newer data format if nothing else delays that
    ReleaseFormat,
    /// Switch to the newer data format now; directors cannot be downgraded afterwards
    SwitchFormat,
}

pub async fn run(context: &Context, command: ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::Init { from: Some(file), passphrase_file, .. } => {
            recovery::restore(context, &file, passphrase_file.as_deref()).await
        }
        ClusterCommand::Init { shards, .. } => init(context, shards).await,
        ClusterCommand::Backup { file, passphrase_file } => {
            recovery::back_up(context, &file, passphrase_file.as_deref()).await
        }
        ClusterCommand::TakeOver => recovery::take_over(context).await,
        ClusterCommand::Recover { lost, force } => recovery::recover(context, lost, force).await,
        ClusterCommand::RotateCa(Force { force }) => {
            let request = ForceRequest { force };
            send_and_print(context, Method::POST, "/v1/cluster/authority", &request).await
        }
        ClusterCommand::BackendCertificate { name, folder } => {
            certify_backend(context, name, &folder).await
        }
        ClusterCommand::HoldFormat => hold_format(context, true).await,
        ClusterCommand::ReleaseFormat => hold_format(context, false).await,
        ClusterCommand::SwitchFormat => post(context, "/v1/cluster/format").await,
    }
}

async fn post(context: &Context, path: &str) -> Result<(), Failure> {
    let response = context.client.send::<ChangeResponse>(Method::POST, path, &()).await?;
    context.output.result(&response.json, || response.value.message.clone())
}

async fn certify_backend(context: &Context, name: String, folder: &Path) -> Result<(), Failure> {
    if !folder.is_dir() {
        let message = format!("{} is not a folder", folder.display());
        return Err(Failure::error(message, "create it first, or specify another folder"));
    }
    let path = "/v1/cluster/backend-certificates";
    let request = CertificateRequest { name };
    let response = context.client.send::<BackendCertificate>(Method::POST, path, &request).await?;
    let BackendCertificate { certificate, key, ca } = response.value;
    let mut written = Vec::new();
    for (name, text) in [("backend.crt", certificate), ("backend.key", key), ("ca.crt", ca)] {
        let file = folder.join(name);
        private_file::write(&file, text.as_bytes())
            .map_err(|e| Failure::error(format!("{}: {e}", file.display()), ""))?;
        written.push(file.display().to_string());
    }
    // The private key is written only to its file, never to the output.
    let summary = json!({ "files": written });
    context.output.result(&summary, || {
        format!(
            "written: {}\nnext: copy them to the backend, and set their paths in its backend.toml",
            written.join(", ")
        )
    })
}

async fn hold_format(context: &Context, hold: bool) -> Result<(), Failure> {
    let request = HoldRequest { hold };
    let response =
        context.client.send::<ChangeResponse>(Method::PUT, "/v1/cluster/format", &request).await?;
    context.output.result(&response.json, || response.value.message.clone())
}

async fn init(context: &Context, shards: u16) -> Result<(), Failure> {
    let request = InitRequest { shards };
    let response =
        context.client.send::<ChangeResponse>(Method::POST, "/v1/cluster/init", &request).await?;
    context.output.result(&response.json, || {
        format!(
            "{}\nnext: `holdfast apply -f FILE` configures its services, `holdfast node add NAME` adds a director",
            response.value.message
        )
    })
}
