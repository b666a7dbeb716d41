//! Implements `holdfast cluster`, whose subcommands create, back up, recover and maintain a cluster.

use std::path::Path;

use holdfast_schema::admin::{
    BackendCertificate, CertificateRequest, ChangeResponse, HoldRequest, InitRequest,
};
use hyper::Method;
use serde_json::json;

use super::{Context, recovery};
use crate::args::ClusterCommand;
use crate::failure::Failure;
use crate::private_file;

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
        ClusterCommand::RotateCa => rotate_ca(context).await,
        ClusterCommand::BackendCertificate { name, folder } => {
            certify_backend(context, name, &folder).await
        }
        ClusterCommand::HoldFormat => hold_format(context, true).await,
        ClusterCommand::ReleaseFormat => hold_format(context, false).await,
    }
}

async fn rotate_ca(context: &Context) -> Result<(), Failure> {
    let response =
        context.client.send::<ChangeResponse>(Method::POST, "/v1/cluster/authority", &()).await?;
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
