//! Streams of job events, rank output and job results. A broken stream is reopened on the current leader,
//! starting after the last record received.

use std::future::Future;

use muster_proto::v1;
use muster_proto::v1::clients_client::ClientsClient;
use muster_security::Channel;
use tonic::{Status, Streaming};

use crate::coordinators::{Coordinators, RETRY_DELAY, is_retryable};
use crate::error::Error;

/// A request for a stream of records, starting at a sequence number.
pub(crate) trait StreamRequest: Clone {
    type Record;

    fn open(
        self,
        rpc: ClientsClient<Channel>,
    ) -> impl Future<Output = Result<Streaming<Self::Record>, Status>>;

    /// Advances the request past this record.
    fn continue_after(&mut self, record: &Self::Record);

    /// Whether the stream waits for future records.
    fn is_following(&self) -> bool;
}

impl StreamRequest for v1::EventsRequest {
    type Record = v1::EventRecord;

    async fn open(
        self,
        mut rpc: ClientsClient<Channel>,
    ) -> Result<Streaming<v1::EventRecord>, Status> {
        Ok(rpc.events(self).await?.into_inner())
    }

    fn continue_after(&mut self, record: &v1::EventRecord) {
        self.from = record.seq + 1;
    }

    fn is_following(&self) -> bool {
        self.follow
    }
}

impl StreamRequest for v1::LogsRequest {
    type Record = v1::LogRecord;

    async fn open(
        self,
        mut rpc: ClientsClient<Channel>,
    ) -> Result<Streaming<v1::LogRecord>, Status> {
        Ok(rpc.logs(self).await?.into_inner())
    }

    fn continue_after(&mut self, line: &v1::LogRecord) {
        self.from = self.from.max(line.seq + 1);
    }

    fn is_following(&self) -> bool {
        self.follow
    }
}

impl StreamRequest for v1::WaitJobsRequest {
    type Record = v1::JobResult;

    async fn open(
        self,
        mut rpc: ClientsClient<Channel>,
    ) -> Result<Streaming<v1::JobResult>, Status> {
        Ok(rpc.wait_jobs(self).await?.into_inner())
    }

    fn continue_after(&mut self, _: &v1::JobResult) {
        self.jobs.drain(..self.jobs.len().min(1));
    }

    fn is_following(&self) -> bool {
        !self.jobs.is_empty()
    }
}

/// A stream of a job's events.
#[derive(Debug)]
pub struct Events(Records<v1::EventsRequest>);

/// A stream of output lines from a job's ranks.
#[derive(Debug)]
pub struct Logs(Records<v1::LogsRequest>);

impl Events {
    pub(crate) fn new(coordinators: Coordinators, request: v1::EventsRequest) -> Self {
        Self(Records::new(coordinators, request))
    }

    /// Returns the next event. After the last event, returns `None`, or waits for more if the
    /// request sets `follow`. This method is cancel safe: no event is lost, and the next call
    /// reopens the stream.
    ///
    /// # Errors
    /// Returns an error if no coordinator responds or the request is rejected.
    pub async fn next(&mut self) -> Result<Option<v1::EventRecord>, Error> {
        self.0.next().await
    }
}

impl Logs {
    pub(crate) fn new(coordinators: Coordinators, request: v1::LogsRequest) -> Self {
        Self(Records::new(coordinators, request))
    }

    /// Returns the next line. After the last line, returns `None`, or waits for more if the request
    /// sets `follow`. This method is cancel safe: no line is lost, and the next call reopens the
    /// stream.
    ///
    /// # Errors
    /// Returns an error if no coordinator responds or the request is rejected.
    pub async fn next(&mut self) -> Result<Option<v1::LogRecord>, Error> {
        self.0.next().await
    }
}

/// A record stream that reconnects automatically.
#[derive(Debug)]
pub(crate) struct Records<R: StreamRequest> {
    coordinators: Coordinators,
    /// The request for all records that have not been received yet.
    pub(crate) request: R,
    stream: Option<Streaming<R::Record>>,
}

impl<R: StreamRequest> Records<R> {
    pub(crate) fn new(coordinators: Coordinators, request: R) -> Self {
        Self {
            coordinators,
            request,
            stream: None,
        }
    }

    /// Returns the next record. After the last record, returns `None`, or waits for more if the
    /// request sets `follow`.
    pub(crate) async fn next(&mut self) -> Result<Option<R::Record>, Error> {
        loop {
            let mut stream = match self.stream.take() {
                Some(stream) => stream,
                None => {
                    let open = |rpc| self.request.clone().open(rpc);
                    self.coordinators.call(open).await?
                }
            };
            match stream.message().await {
                Ok(Some(record)) => {
                    self.request.continue_after(&record);
                    self.stream = Some(stream);
                    return Ok(Some(record));
                }
                Ok(None) if !self.request.is_following() => return Ok(None),
                Ok(None) => {}
                Err(status) if is_retryable(&status) => {
                    self.coordinators.record_stream_error(&status);
                }
                Err(status) => {
                    let reason = self.coordinators.rejection_message(&status);
                    return Err(Error::StreamRefused(reason));
                }
            }
            // The coordinator went away mid-stream. Reconnect, but not in a tight loop.
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
