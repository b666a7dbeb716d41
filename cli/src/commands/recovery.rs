//! Implements `holdfast cluster take-over`, `recover`, `backup` and `init --from`.

use std::io::Read;
use std::path::Path;

use holdfast_admin::{
    BackupRequest, BackupResponse, Blob, ChangeResponse, RecoverRequest, RecoveryPlan,
    RestoreRequest, RestoreResponse, Status,
};
use holdfast_schema::config::limits::BACKUP_BYTES;
use hyper::Method;
use serde_json::json;

use super::Context;
use crate::failure::Failure;
use crate::{passphrase, private_file};

const RECOVER_PATH: &str = "/v1/cluster/recover";

/// Makes the director that receives this request the only voter of its pair.
pub async fn take_over(context: &Context) -> Result<(), Failure> {
    let path = "/v1/cluster/take-over";
    let response = context.client.send::<ChangeResponse>(Method::POST, path, &json!({})).await?;
    context.output.result(&response.json, || response.value.message.clone())
}

/// If `lost` is empty, shows which directors respond. If `lost` names directors, re-creates the control group without
/// them.
pub async fn recover(
    context: &Context,
    lost: Vec<String>,
    force: Option<String>,
) -> Result<(), Failure> {
    if lost.is_empty() {
        let response = context.client.get::<RecoveryPlan>(RECOVER_PATH).await?;
        return context.output.result(&response.json, || describe(&response.value));
    }
    let request = RecoverRequest { lost, force };
    let response =
        context.client.send::<ChangeResponse>(Method::POST, RECOVER_PATH, &request).await?;
    context.output.result(&response.json, || {
        format!(
            "{}\nnext: `holdfast status` shows the recovery of the session groups; `holdfast node add NAME` \
             adds a new director",
            response.value.message
        )
    })
}

fn describe(plan: &RecoveryPlan) -> String {
    let list = |names: &[String]| match names {
        [] => "none".to_owned(),
        names => names.join(", "),
    };
    let mut text = format!(
        "{}\nreachable:   {}\nunreachable: {}",
        plan.message,
        list(&plan.answering),
        list(&plan.silent)
    );
    if let (Some(command), Some(run_on)) = (&plan.command, &plan.run_on) {
        text += &format!(
            "\n\nStart the unreachable directors if you can. If they are permanently lost, run on director \
             {run_on}:\n\n  {command}\n\nTheir machines must not start again with their old data directories."
        );
    }
    text
}

/// Writes a backup.
pub async fn back_up(
    context: &Context,
    file: &Path,
    passphrase_file: Option<&Path>,
) -> Result<(), Failure> {
    if file.is_file() {
        let cluster = context.client.get::<Status>("/v1/status").await?.value.cluster;
        if cluster.is_some_and(|cluster| cluster.leader.is_none()) {
            return Err(Failure::precondition(
                format!(
                    "this director has no leader and may have missed changes, so it does not replace {}",
                    file.display()
                ),
                "nothing was written; choose a new file, or use another director",
            ));
        }
    }
    let request = BackupRequest { passphrase: passphrase::read_new(passphrase_file).await? };
    let path = "/v1/cluster/backup";
    let backup = context.client.send::<BackupResponse>(Method::POST, path, &request).await?.value;
    private_file::write(file, &backup.file.0).map_err(|e| {
        let hint = "nothing was written; choose a file in a writable folder";
        Failure::error(format!("{}: {e}", file.display()), hint)
    })?;
    let BackupResponse { cluster_id, revision, directors, file: Blob(bytes) } = backup;
    let json = json!({
        "file": file,
        "bytes": bytes.len(),
        "cluster_id": cluster_id,
        "revision": revision,
        "directors": directors,
    });
    context.output.result(&json, || {
        format!(
            "{}: cluster {cluster_id}, configuration revision {revision}, directors {}\nStore the file and its \
             passphrase separately: together they reveal the cluster's keys.",
            file.display(),
            directors.join(", ")
        )
    })
}

/// Restores a cluster from a backup.
pub async fn restore(
    context: &Context,
    file: &Path,
    passphrase_file: Option<&Path>,
) -> Result<(), Failure> {
    let failed = |cause: String| Failure::error(format!("{}: {cause}", file.display()), "");
    let mut bytes = Vec::new();
    std::fs::File::open(file)
        .and_then(|file| file.take(BACKUP_BYTES as u64 + 1).read_to_end(&mut bytes))
        .map_err(|e| failed(e.to_string()))?;
    if bytes.len() > BACKUP_BYTES {
        return Err(failed("the file is too large to be a backup".to_owned()));
    }
    let passphrase = passphrase::read_existing(passphrase_file).await?;
    let request = RestoreRequest { file: Blob(bytes), passphrase };
    let path = "/v1/cluster/restore";
    let response = context.client.send::<RestoreResponse>(Method::POST, path, &request).await;
    let response = response.map_err(|failure| match failure.code() {
        "invalid" | "not-allowed" => failure.with_context(&file.display().to_string()),
        _ => failure,
    })?;
    context.output.result(&response.json, || {
        let RestoreResponse { cluster_id, revision, director, removed } = response.value;
        let others: Vec<String> = removed.into_iter().filter(|name| *name != director).collect();
        let mut text = format!(
            "cluster {cluster_id} was restored on director {director}, at configuration revision \
             {revision}"
        );
        if !others.is_empty() {
            text += &format!("\nno longer members: {}", others.join(", "));
            text += "\nTo add the other directors again, empty their data directories and let them join:";
            for name in others.iter() { text += &format!("\n  holdfast node add {name}"); }
        }
        text + "\nProxies and a tie-breaker must join again, and tokens must be created again."
    })
}
