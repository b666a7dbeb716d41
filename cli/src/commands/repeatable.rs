//! Defines the rule for `add` and `remove`: a command succeeds if its goal is already reached. An `add` still fails if the
//! item exists with other settings.

use holdfast_admin::{ChangeResponse, ForceRequest};
use hyper::Method;
use serde_json::json;

use super::Context;
use crate::failure::Failure;
use crate::output::Output;

/// Whether `wanted` must be added. Fails if it exists with other settings. `item` is its kind and name, and `command`
/// would change it.
pub fn must_add<T: PartialEq>(
    existing: Option<&T>,
    wanted: &T,
    item: &str,
    command: &str,
) -> Result<bool, Failure> {
    match existing {
        None => Ok(true),
        Some(existing) if existing == wanted => Ok(false),
        Some(_) => Err(Failure::error(
            format!("{item} already exists with other settings"),
            format!("change it with `holdfast {command}`"),
        )),
    }
}

/// Runs a removal, which succeeds if the item does not exist. The note lists similar names, because the name may be
/// mistyped.
pub async fn remove(
    output: Output,
    removal: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let absence = match removal.await {
        Err(failure) if failure.code() == "not-found" => failure,
        result => return result,
    };
    let message = format!("nothing to change: {}", absence.message());
    output.change(false, json!({ "message": message }), || message.clone())?;
    if !absence.hint().is_empty() {
        output.notes(&[absence.hint().to_owned()]);
    }
    Ok(())
}

/// Removes the item that has this path in the admin API.
pub async fn delete(context: &Context, path: &str, force: Option<String>) -> Result<(), Failure> {
    remove(context.output, async {
        let request = ForceRequest { force };
        let response =
            context.client.send::<ChangeResponse>(Method::DELETE, path, &request).await?;
        context.output.change(true, response.json, || response.value.message)
    })
    .await
}
