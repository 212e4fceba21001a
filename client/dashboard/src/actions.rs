//! HTTP routes that modify the cluster. These routes require the server's access key. A server
//! without a key rejects them all.

use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::post;
use axum::{Json, Router};
use muster_client::json;
use muster_client::v1::{self, StopReason};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::serve::{ApiError, App};

/// A job file that has been parsed and validated.
#[derive(Clone, Debug)]
pub struct ParsedJob {
    /// The job's name.
    pub job: String,
    /// A summary of the job, one line per item.
    pub summary_lines: Vec<String>,
    /// The submission to send to the cluster.
    pub submit: v1::Submit,
}

/// A function that parses the text of a job file, or returns an error message.
pub type JobParser = Arc<dyn Fn(&str) -> Result<ParsedJob, String> + Send + Sync>;

/// Returns the routes of all actions.
pub(crate) fn routes(app: &App) -> Router<App> {
    Router::new()
        .route("/api/check", post(check_job))
        .route("/api/hooks/test", post(test_hooks))
        .route("/api/jobs", post(submit))
        .route("/api/jobs/{job}/cancel", post(cancel))
        .route("/api/jobs/{job}/scale", post(scale))
        .route("/api/workers/{worker}/drain", post(drain))
        .route_layer(middleware::from_fn_with_state(app.clone(), require_key))
}

/// Rejects requests that do not carry the server's key.
async fn require_key(
    State(app): State<App>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let presented = request.headers().get(header::AUTHORIZATION);
    let presented = presented.and_then(|text| text.to_str().ok()?.strip_prefix("Bearer "));
    // Compare digests, so that the timing does not reveal where the two keys differ.
    let digest = |key: &str| blake3::hash(key.as_bytes());
    if app.key.is_some() && app.key.as_deref().map(digest) == presented.map(digest) {
        return Ok(next.run(request).await);
    }
    let message = match app.key {
        Some(_) => {
            "missing or wrong key: send the header `Authorization: Bearer KEY` with the key \
             that `muster dashboard` printed"
        }
        None => {
            "this dashboard is read-only; run `muster dashboard` to open one that can modify \
             the cluster"
        }
    };
    Err(ApiError(StatusCode::FORBIDDEN, message.to_owned()))
}

fn bad_request(message: &str) -> ApiError {
    ApiError(StatusCode::BAD_REQUEST, message.to_owned())
}

/// The text of a job file.
#[derive(Debug, Deserialize)]
struct JobFile {
    text: String,
}

async fn parse_job_file(app: &App, file: JobFile) -> Result<ParsedJob, ApiError> {
    let parse_job = app.parse_job.clone();
    let parse_job = parse_job.ok_or_else(|| bad_request("this server cannot parse job files"))?;
    // Parsing may read a large data file.
    let parsed = tokio::task::spawn_blocking(move || parse_job(&file.text)).await;
    let parsed = parsed.map_err(|_| bad_request("failed to parse the job file"))?;
    parsed.map_err(|reason| bad_request(&reason))
}

async fn check_job(
    State(app): State<App>,
    Json(file): Json<JobFile>,
) -> Result<Json<Value>, ApiError> {
    let parsed = parse_job_file(&app, file).await?;
    Ok(Json(
        json!({ "job": parsed.job, "facts": parsed.summary_lines }),
    ))
}

async fn submit(
    State(app): State<App>,
    Json(file): Json<JobFile>,
) -> Result<Json<Value>, ApiError> {
    let reply = app
        .client
        .submit(parse_job_file(&app, file).await?.submit)
        .await?;
    Ok(Json(
        json!({ "job": reply.job, "status": json::submitted(reply.status()), "step": reply.step }),
    ))
}

async fn test_hooks(State(app): State<App>) -> Result<Json<Value>, ApiError> {
    let failures = app.client.test_hooks().await?;
    if failures.is_empty() {
        return Err(bad_request(
            "the leader has no hooks: add one with the coordinator's --hook option",
        ));
    }
    Ok(Json(json!({ "failures": failures })))
}

async fn cancel(State(app): State<App>, Path(job): Path<String>) -> Result<Json<Value>, ApiError> {
    let reply = app.client.stop(&job, StopReason::Cancelled).await?;
    Ok(Json(json!({ "message": reply.message })))
}

async fn scale(
    State(app): State<App>,
    Path(job): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Value>, ApiError> {
    let max = body["max"].as_u64().and_then(|max| u32::try_from(max).ok());
    let max =
        max.ok_or_else(|| bad_request("max is missing: expected the new maximum number of ranks"))?;
    let reply = app.client.scale(&job, max).await?;
    Ok(Json(
        json!({ "message": reply.message, "workers": { "min": reply.workers_min, "max": reply.workers_max } }),
    ))
}

async fn drain(
    State(app): State<App>,
    Path(worker): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Value>, ApiError> {
    let should_drain = body["drains"].as_bool();
    let should_drain = should_drain.ok_or_else(|| {
        bad_request("drains is missing: expected true to drain the worker, or false to return it to service")
    })?;
    app.client.drain(&worker, should_drain).await?;
    Ok(Json(json!({ "draining": should_drain })))
}
