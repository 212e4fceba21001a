//! HTTP routes that read the cluster, with the caller's identity.

use axum::extract::{Path, Query};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use muster_client::group::GroupStatus;
use muster_client::{json, v1};
use serde::Deserialize;
use serde_json::Value;

use crate::access::Caller;
use crate::error::{ApiError, bad_request};
use crate::{metrics, overview};

/// The content type of the Prometheus text format.
pub(crate) const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(crate) async fn cluster(Extension(caller): Extension<Caller>) -> Result<Json<Value>, ApiError> {
    Ok(Json(overview::current(&caller.session.client).await?))
}

pub(crate) async fn job(
    Extension(caller): Extension<Caller>,
    Path(job): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let view = caller.session.client.job(&job).await?;
    Ok(Json(json::job_page(&view)))
}

pub(crate) async fn job_settings(
    Extension(caller): Extension<Caller>,
    Path(job): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let ledger = caller.session.client.ledger(&job).await?;
    let settings = json::job_settings(&ledger).map(Json);
    settings.ok_or_else(|| {
        bad_request("this build cannot read the job's settings; use the coordinator's build")
    })
}

pub(crate) async fn usage(Extension(caller): Extension<Caller>) -> Result<Json<Value>, ApiError> {
    Ok(Json(json::usage(&caller.session.client.usage().await?)))
}

pub(crate) async fn timeline(
    Extension(caller): Extension<Caller>,
) -> Result<Json<Value>, ApiError> {
    // The browsers of a session share one result. Holding the lock prevents concurrent queries.
    let mut timeline = caller.session.timeline.lock().await;
    Ok(Json(timeline.events(&caller.session.client).await?))
}

/// The requested range and resolution of curves.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct CurveRange {
    /// The start of the range: a step for a job, or seconds since the Unix epoch for a worker.
    #[serde(default)]
    from: u64,
    #[serde(default)]
    to: u64,
    /// The approximate maximum number of points per curve.
    #[serde(default)]
    points: u32,
    /// Limits the curves to those whose names contain this text.
    #[serde(default)]
    search: String,
    /// The maximum number of validation metrics, and of other metrics.
    #[serde(default)]
    limit: u32,
}

pub(crate) async fn job_curves(
    Extension(caller): Extension<Caller>,
    Path(job): Path<String>,
    Query(range): Query<CurveRange>,
) -> Result<Json<Value>, ApiError> {
    let request = v1::CurvesRequest {
        job,
        ..v1::CurvesRequest::default()
    };
    curves(&caller, request, &range).await
}

pub(crate) async fn worker_curves(
    Extension(caller): Extension<Caller>,
    Path(worker): Path<String>,
    Query(range): Query<CurveRange>,
) -> Result<Json<Value>, ApiError> {
    let request = v1::CurvesRequest {
        worker,
        ..v1::CurvesRequest::default()
    };
    curves(&caller, request, &range).await
}

async fn curves(
    caller: &Caller,
    base: v1::CurvesRequest,
    range: &CurveRange,
) -> Result<Json<Value>, ApiError> {
    let request = v1::CurvesRequest {
        from: range.from,
        to: range.to,
        max_points: range.points,
        search: range.search.clone(),
        max_curves: range.limit,
        ..base
    };
    let reply = caller.session.client.curves(request).await?;
    let curves = reply.curves.into_iter().map(|curve| {
        let points: Vec<(u64, f32)> = curve.at.into_iter().zip(curve.mean).collect();
        (curve.name, serde_json::json!(points))
    });
    Ok(Json(curves.collect::<serde_json::Map<_, _>>().into()))
}

pub(crate) async fn prometheus(Extension(caller): Extension<Caller>) -> Result<Response, ApiError> {
    let client = &caller.session.client;
    let open_jobs = v1::ListJobsRequest {
        counts_ended: true,
        ..overview::recent_jobs(0)
    };
    let (jobs, nodes, usage, group) = tokio::join!(
        client.job_pages(open_jobs).merge(),
        client.nodes(),
        client.usage(),
        GroupStatus::ask(client)
    );
    // Ignore these errors, so that the coordinator metrics are still served without a leader.
    let jobs = jobs.ok();
    let nodes = nodes.ok();
    let usage = usage.ok();
    let text = metrics::render(jobs.as_ref(), nodes.as_ref(), usage.as_ref(), &group?);
    let text =
        text.map_err(|error| ApiError(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], text).into_response())
}
