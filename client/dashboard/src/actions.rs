//! HTTP routes that modify the cluster. Their rule requires the server's access key, and a secure
//! cluster then applies the role of the server's login.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use muster_client::v1::StopReason;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::access::{App, Caller, JobForm, Submitted};
use crate::error::{ApiError, bad_request};

/// The text of a job file.
#[derive(Debug, Deserialize)]
pub(crate) struct JobFile {
    text: String,
    /// Whether to discard any earlier run of the job.
    #[serde(default)]
    fresh: bool,
}

/// Calls the form on a blocking thread, because it may read a large data file.
async fn with_form<T: Send + 'static>(
    app: &App,
    call: impl FnOnce(&dyn JobForm) -> Result<T, String> + Send + 'static,
) -> Result<T, ApiError> {
    let form = app.write_access.as_ref().map(|it| it.job_form.clone());
    let form = form.ok_or_else(|| bad_request("this server cannot parse job files"))?;
    let result = tokio::task::spawn_blocking(move || call(&*form)).await;
    let result = result.map_err(|_| bad_request("failed to parse the job file"))?;
    result.map_err(|reason| bad_request(&reason))
}

pub(crate) async fn check_job(
    State(app): State<App>,
    Json(file): Json<JobFile>,
) -> Result<Json<Value>, ApiError> {
    let parsed = with_form(&app, move |form| form.check(&file.text)).await?;
    Ok(Json(
        json!({ "job": parsed.job, "facts": parsed.summary_lines }),
    ))
}

pub(crate) async fn submit(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Json(file): Json<JobFile>,
) -> Result<Json<Value>, ApiError> {
    match with_form(&app, move |form| form.submit(&file.text, file.fresh)).await {
        Ok(Submitted {
            mut reply,
            messages,
        }) => {
            reply.insert("messages".to_owned(), json!(messages));
            Ok(Json(reply.into()))
        }
        // The form has only a message, so ask the cluster whether the job is at fault.
        Err(ApiError(status, reason)) => {
            let actor = caller.session.client.who_am_i().await?.actor;
            let is_viewer = actor.is_some_and(|actor| actor.role == "viewer");
            let status = if is_viewer {
                StatusCode::FORBIDDEN
            } else {
                status
            };
            Err(ApiError(status, reason))
        }
    }
}

pub(crate) async fn test_hooks(
    Extension(caller): Extension<Caller>,
) -> Result<Json<Value>, ApiError> {
    let failures = caller.session.client.test_hooks().await?;
    if failures.is_empty() {
        return Err(bad_request(
            "the leader has no hooks: add one with the coordinator's --hook option",
        ));
    }
    Ok(Json(json!({ "failures": failures })))
}

pub(crate) async fn cancel(
    Extension(caller): Extension<Caller>,
    Path(job): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let reply = caller
        .session
        .client
        .stop(&job, StopReason::Cancelled)
        .await?;
    Ok(Json(json!({ "message": reply.message })))
}

pub(crate) async fn scale(
    Extension(caller): Extension<Caller>,
    Path(job): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Value>, ApiError> {
    let max = body["max"].as_u64().and_then(|max| u32::try_from(max).ok());
    let max = max.ok_or_else(|| {
        bad_request("max: expected the new maximum number of ranks, as a whole number")
    })?;
    let reply = caller.session.client.scale(&job, max).await?;
    Ok(Json(
        json!({ "message": reply.message, "workers": { "min": reply.workers_min, "max": reply.workers_max } }),
    ))
}

pub(crate) async fn drain(
    Extension(caller): Extension<Caller>,
    Path(worker): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Value>, ApiError> {
    let should_drain = body["drains"].as_bool();
    let should_drain = should_drain.ok_or_else(|| {
        bad_request("drains is missing: expected true to drain the worker, or false to return it to service")
    })?;
    caller.session.client.drain(&worker, should_drain).await?;
    Ok(Json(json!({ "draining": should_drain })))
}
