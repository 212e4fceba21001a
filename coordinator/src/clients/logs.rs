//! Streams the output of a job's ranks to a client, or to another member that has missed lines.

use muster_proto::v1;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{ClientsService, MAX_QUEUED_RECORDS, ReplyStream};
use crate::access::Principal;
use crate::driver_handle::Consistency;
use crate::logs::member_request_key;

impl ClientsService {
    pub(super) async fn stream_logs(
        &self,
        request: Request<v1::LogsRequest>,
    ) -> Result<Response<ReplyStream<v1::LogRecord>>, Status> {
        let caller = Principal::of(&request)?;
        let consistency = Consistency::of(&request);
        let epoch = self.driver.leadership().borrow().epoch;
        let member_key = member_request_key(&request);
        let request = request.into_inner();
        let (_, key) = self.find_job(&caller, consistency, &request.job).await?;
        let key = key.to_string();
        let driver = self.driver.clone();
        let job = request.job.clone();
        let read_error =
            move |error| Status::internal(format!("cannot read the log of job {job}: {error}"));
        let lines = match member_key {
            None => self.logs.read(&key, request.from).await,
            Some(wanted) if wanted == key => self.logs.read_local(&key, request.from).await,
            Some(_) => {
                return Err(Status::not_found(
                    "this member has another job of that name",
                ));
            }
        };
        let (mut stored, mut live) = lines.map_err(&read_error)?;
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_RECORDS);
        crate::task::spawn(async move {
            let is_wanted = |record: &v1::LogRecord| {
                // Missing lines may be those of any rank.
                let is_of_rank = |rank| rank == record.rank || record.num_missing > 0;
                record.seq >= request.from && request.rank.is_none_or(is_of_rank)
            };
            while !sender.is_closed() {
                let chunk = match stored.next_chunk().await {
                    Ok(chunk) if chunk.is_empty() => break,
                    Ok(chunk) => chunk,
                    Err(error) => return drop(sender.send(Err(read_error(error))).await),
                };
                for record in chunk.into_iter().filter(is_wanted) {
                    if sender.send(Ok(record)).await.is_err() {
                        return;
                    }
                }
            }
            if !request.follow {
                return;
            }
            let leadership_lost = driver.leadership_lost(epoch);
            tokio::pin!(leadership_lost);
            loop {
                let (job, record) = tokio::select! {
                    () = sender.closed() => return,
                    status = &mut leadership_lost, if consistency == Consistency::Linearizable => {
                        let _ = sender.send(Err(status)).await;
                        return;
                    }
                    line = live.recv() => match line {
                        Ok(line) => line,
                        Err(RecvError::Lagged(_)) => {
                            let lagged = Status::unavailable(
                                "the client fell too far behind; request the log again from the \
                                 last line received"
                            );
                            let _ = sender.send(Err(lagged)).await;
                            return;
                        }
                        Err(RecvError::Closed) => return,
                    },
                };
                if job == key && is_wanted(&record) && sender.send(Ok(record)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}
