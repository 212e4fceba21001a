//! Server-sent events that keep the dashboard current: cluster state, and optionally one job or
//! worker. The stream ends with a `refused` event when the caller's token stops being valid.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::extract::Query;
use axum::response::sse::{Event, KeepAlive, Sse};
use muster_client::curves::{CurveSource, Curves};
use muster_client::{Client, json, v1};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};

use crate::access::Caller;
use crate::overview::Overview;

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
    worker: Option<String>,
}

/// The error returned once the browser has disconnected.
type Closed = mpsc::error::SendError<Event>;

pub(crate) async fn updates(
    Extension(caller): Extension<Caller>,
    Query(subscription): Query<Subscription>,
) -> Sse<impl Stream<Item = Result<Event, Infallible>>> {
    let (sender, receiver) = mpsc::channel(8);
    let mut source = subscription.worker.map(CurveSource::Worker);
    let session = &caller.session;
    // These tasks fail only if the browser disconnects, so their results are ignored.
    let mut tasks = JoinSet::new();
    if let Some(job) = subscription.job {
        let client = session.client.clone();
        let browser = sender.clone();
        let request = v1::LogsRequest {
            job: job.clone(),
            rank: subscription.rank,
            ..v1::LogsRequest::default()
        };
        tasks.spawn(async move { send_lines(&client, request, &browser).await });
        let client = session.client.clone();
        let browser = sender.clone();
        let job_name = job.clone();
        tasks.spawn(async move { send_job(&client, &job_name, &browser).await });
        source = Some(CurveSource::Job(job));
    }
    if let Some(source) = source {
        let client = session.client.clone();
        let browser = sender.clone();
        tasks.spawn(async move { send_curves(&client, &source, &browser).await });
    }
    let overview = session.overview.clone();
    let browser = sender.clone();
    tasks.spawn(async move { send_cluster(&overview, &browser).await });
    tokio::spawn(async move {
        let reason = tokio::select! {
            reason = caller.refused() => reason,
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

async fn send_cluster(overview: &Overview, browser: &mpsc::Sender<Event>) -> Result<(), Closed> {
    let mut cluster = overview.subscribe();
    let mut last = None;
    loop {
        tokio::select! {
            changed = cluster.changed() => if changed.is_err() { return Ok(()) },
            () = browser.closed() => return Ok(()),
        }
        let update = {
            let snapshot = cluster.borrow_and_update();
            let (sequence, kind, text) = snapshot.update_after(last);
            last = Some(sequence);
            event(kind, text)
        };
        browser.send(update).await?;
    }
}

async fn send_job(client: &Client, job: &str, browser: &mpsc::Sender<Event>) -> Result<(), Closed> {
    let mut last = Value::Null;
    while !browser.is_closed() {
        let view = match client.job(job).await {
            Ok(view) => json::job_page(&view),
            Err(error) => json!({ "error": error.to_string() }),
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
    browser: &mpsc::Sender<Event>,
) -> Result<(), Closed> {
    let mut curves = Curves::default();
    while !browser.is_closed() {
        // Errors are ignored here because the job view reports them.
        if let Ok(update) = curves.update(client, source).await
            && !update.is_empty()
        {
            let update = curves.changes_to_json(&update).to_string();
            browser.send(event("curves", update)).await?;
        }
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }
    Ok(())
}

/// Streams the output of a job's ranks, starting with the most recent lines.
async fn send_lines(
    client: &Client,
    request: v1::LogsRequest,
    browser: &mpsc::Sender<Event>,
) -> Result<(), Closed> {
    let lines = |lines: &VecDeque<Value>| event("lines", json!(lines).to_string());
    let mut recent_lines = VecDeque::new();
    let mut next_seq = 0;
    let mut existing = client.logs(request.clone());
    while let Ok(Some(line)) = existing.next().await {
        next_seq = line.seq + 1;
        if recent_lines.len() == MAX_LINES {
            recent_lines.pop_front();
        }
        recent_lines.push_back(json::log(&line));
    }
    browser.send(lines(&recent_lines)).await?;
    // The stream ends if there is no leader for a long time, so reopen it.
    loop {
        let mut stream = client.logs(v1::LogsRequest {
            follow: true,
            from: next_seq,
            ..request.clone()
        });
        loop {
            let line = tokio::select! {
                line = stream.next() => line,
                () = browser.closed() => return Ok(()),
            };
            let Ok(Some(line)) = line else { break };
            next_seq = line.seq + 1;
            browser
                .send(lines(&VecDeque::from([json::log(&line)])))
                .await?;
        }
        tokio::time::sleep(RETRY_DELAY).await;
        if browser.is_closed() {
            return Ok(());
        }
    }
}
