//! HTTP routes that modify the cluster. Their rule requires the server's access key, and a secure
//! cluster then applies the role of the server's login.

use axum::extract::{Path, State};
use axum::{Extension, Json};
use muster_client::json;
use muster_client::v1::StopReason;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::access::{App, Caller, ParsedJob};
use crate::error::{ApiError, bad_request};

/// The text of a job file.
#[derive(Debug, Deserialize)]
pub(crate) struct JobFile {
    text: String,
}

async fn parse_job_file(app: &App, file: JobFile) -> Result<ParsedJob, ApiError> {
    let parse_job = app
        .write_access
        .as_ref()
        .map(|access| access.parse_job.clone());
    let parse_job = parse_job.ok_or_else(|| bad_request("this server cannot parse job files"))?;
    // Parsing may read a large data file.
    let parsed = tokio::task::spawn_blocking(move || parse_job(&file.text)).await;
    let parsed = parsed.map_err(|_| bad_request("failed to parse the job file"))?;
    parsed.map_err(|reason| bad_request(&reason))
}

pub(crate) async fn check_job(
    State(app): State<App>,
    Json(file): Json<JobFile>,
) -> Result<Json<Value>, ApiError> {
    let parsed = parse_job_file(&app, file).await?;
    Ok(Json(
        json!({ "job": parsed.job, "facts": parsed.summary_lines }),
    ))
}

pub(crate) async fn submit(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Json(file): Json<JobFile>,
) -> Result<Json<Value>, ApiError> {
    let reply = caller
        .session
        .client
        .submit(parse_job_file(&app, file).await?.submit)
        .await?;
    Ok(Json(
        json!({ "job": reply.job, "status": json::submitted(reply.status()), "step": reply.step }),
    ))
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
    let max =
        max.ok_or_else(|| bad_request("max is missing: expected the new maximum number of ranks"))?;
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
