//! Server-sent events that keep the dashboard current: cluster state, and optionally one job or
//! worker. The stream ends with a `refused` event when the caller's token stops being valid.

use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::extract::Query;
use axum::response::sse::{Event, KeepAlive, Sse};
use muster_client::curves::{CurveSource, Curves};
use muster_client::{Client, Error, json, v1};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};

use crate::access::Caller;
use crate::feed::{EndedJobs, Feed, Update};

/// The interval between job and curve updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of existing log lines that a new subscriber receives.
const MAX_LINES: usize = 1000;

/// The delay before reopening the log stream.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The job or worker that the browser is showing.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Subscription {
    job: Option<String>,
    /// Limits the job's output to one rank.
    rank: Option<u32>,
    /// Limits the job's output to the lines with this text.
    #[serde(default)]
    text: String,
    /// Limits the job's curves to those with these words in their names.
    #[serde(default)]
    metric: String,
    /// Limits the number of the job's validation curves, and of its other curves. 0 means no limit.
    #[serde(default)]
    limit: u32,
    worker: Option<String>,
    /// The revision of the job list that the browser has.
    #[serde(default)]
    since: String,
}

/// The error returned once the browser has disconnected.
type Closed = mpsc::error::SendError<Event>;

pub(crate) async fn updates(
    Extension(caller): Extension<Caller>,
    Query(subscription): Query<Subscription>,
) -> Sse<impl Stream<Item = Result<Event, Infallible>>> {
    let (sender, receiver) = mpsc::channel(8);
    let ended = if subscription.job.is_some() || subscription.worker.is_some() {
        EndedJobs::None
    } else {
        EndedJobs::Since(subscription.since)
    };
    let mut source = (subscription.worker).map(|it| (CurveSource::Worker(it), Curves::default()));
    let session = &caller.session;
    // These tasks fail only if the browser disconnects, so their results are ignored.
    let mut tasks = JoinSet::new();
    if let Some(job) = subscription.job {
        let client = session.client.clone();
        let browser = sender.clone();
        let request = v1::LogsRequest {
            job: job.clone(),
            rank: subscription.rank,
            follow: true,
            from: 0,
        };
        let search = subscription.text;
        tasks.spawn(async move { send_lines(&client, request, &search, &browser).await });
        let client = session.client.clone();
        let browser = sender.clone();
        let job_name = job.clone();
        tasks.spawn(async move { send_job(&client, &job_name, &browser).await });
        let curves = Curves::limited(subscription.metric, subscription.limit);
        source = Some((CurveSource::Job(job), curves));
    }
    if let Some((source, curves)) = source {
        let client = session.client.clone();
        let browser = sender.clone();
        tasks.spawn(async move { send_curves(&client, &source, curves, &browser).await });
    }
    let feed = Feed::new(&session.overview, ended);
    let browser = sender.clone();
    tasks.spawn(async move { send_cluster(feed, &browser).await });
    tokio::spawn(async move {
        let reason = tokio::select! {
            reason = caller.refused() => reason,
            // This drops the tasks.
            () = sender.closed() => return,
        };
        tasks.shutdown().await;
        // If the queue is full, the browser learns the reason when it reconnects.
        let _ = sender.try_send(event("refused", json!({ "error": reason }).to_string()));
    });
    Sse::new(ReceiverStream::new(receiver).map(Ok)).keep_alive(KeepAlive::default())
}

fn event(kind: &str, data: impl AsRef<str>) -> Event {
    Event::default().event(kind).data(data)
}

async fn send_cluster(mut feed: Feed, browser: &mpsc::Sender<Event>) -> Result<(), Closed> {
    while let Some(update) = feed.next().await {
        let update = match update {
            Update::Cluster(text) => event("cluster", text),
            Update::Changes(text) => event("changes", text),
        };
        browser.send(update).await?;
    }
    Ok(())
}

async fn send_job(client: &Client, job: &str, browser: &mpsc::Sender<Event>) -> Result<(), Closed> {
    let mut last = Value::Null;
    while !browser.is_closed() {
        let view = match client.job(job).await {
            Ok(view) => json::job_page(&view),
            Err(error) => {
                let is_unavailable = !matches!(error, Error::Refused { .. });
                json!({ "error": error.to_string(), "is_unavailable": is_unavailable })
            }
        };
        if view != last {
            browser.send(event("job", view.to_string())).await?;
            last = view;
        }
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }
    Ok(())
}

async fn send_curves(
    client: &Client,
    source: &CurveSource,
    mut curves: Curves,
    browser: &mpsc::Sender<Event>,
) -> Result<(), Closed> {
    let mut sent_counts = None;
    while !browser.is_closed() {
        // Errors are ignored here because the job view reports them.
        if let Ok(changes) = curves.update(client, source).await {
            let mut update = curves.changes_to_json(&changes);
            // Both lists only grow.
            let counts = Some((curves.omitted().len(), curves.unstored().len()));
            if counts != sent_counts {
                update["omitted"] = json!(curves.omitted());
                update["unstored"] = json!(curves.unstored());
            }
            if counts != sent_counts || !changes.is_empty() {
                browser.send(event("curves", update.to_string())).await?;
            }
            sent_counts = counts;
        }
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }
    Ok(())
}

/// Streams the lines of a job's output that contain `search`, starting with the most recent ones.
async fn send_lines(
    client: &Client,
    mut request: v1::LogsRequest,
    search: &str,
    browser: &mpsc::Sender<Event>,
) -> Result<(), Closed> {
    let search = search.to_lowercase();
    // A notice about missing lines concerns every search.
    let is_wanted =
        |line: &v1::LogRecord| line.num_missing > 0 || line.text.to_lowercase().contains(&search);
    // The job may not exist yet, or there may be no leader.
    let (recent_lines, next_seq) = loop {
        if let Ok(job) = client.job(&request.job).await
            && let Ok(tail) = (client.log_tail(&job, request.rank, MAX_LINES, &is_wanted)).await
        {
            break tail;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    let rows: Value = recent_lines.into_iter().map(|it| json::log(&it)).collect();
    browser.send(event("lines", rows.to_string())).await?;
    drop(rows);
    request.from = next_seq;
    // The stream ends if there is no leader for a long time, so reopen it.
    loop {
        let mut stream = client.logs(request.clone());
        while let Ok(Some(line)) = stream.next().await {
            request.from = line.seq + 1;
            if is_wanted(&line) {
                let rows = json!([json::log(&line)]);
                browser.send(event("lines", rows.to_string())).await?;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
