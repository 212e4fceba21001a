//! Reads curves (metric time series) from the metrics store, which first ingests the job's latest
//! events.

use muster_cluster::job::variables::mask_reason;
use muster_history::Error;
use muster_proto::v1;
use tonic::Status;

use super::ClientsService;
use crate::access::Principal;
use crate::disk::Pressure;
use crate::driver_handle::Consistency;

impl ClientsService {
    pub(super) async fn read_curves(
        &self,
        caller: &Principal,
        request: v1::CurvesRequest,
        consistency: Consistency,
    ) -> Result<v1::CurvesReply, Status> {
        let metrics_store = self.metrics_store.get()?;
        let read: Box<dyn FnOnce() -> Result<v1::CurvesReply, Error> + Send> =
            match (request.job.as_str(), request.worker.as_str()) {
                (job, "") => {
                    let (_, key) = self.find_job(caller, consistency, job).await?;
                    let key = key.to_string();
                    // Wait until the file contains the events of all applied entries.
                    self.event_files.wait_written().await;
                    let (path, length) = self.event_files.stream(&key);
                    // A write to a full disk would disable the store, so serve what it has.
                    let has_room = self.driver.disk.pressure() < Pressure::Full;
                    let end = if has_room { *length.borrow() } else { 0 };
                    Box::new(move || metrics_store.job(&key, &path, end, &request))
                }
                ("", worker) => {
                    let name = worker.to_owned();
                    let is_known = self.driver.read(consistency, move |coordinator, now| {
                        let nodes = coordinator.view().node_views(now);
                        nodes.iter().any(|node| node.worker == name)
                    });
                    if !is_known.await? {
                        return Err(Status::not_found(format!(
                            "no worker is named {worker:?}; `muster nodes` lists the workers"
                        )));
                    }
                    Box::new(move || metrics_store.worker(&request.worker, &request))
                }
                _ => {
                    return Err(Status::invalid_argument(
                        "request curves for either a job or a worker, not both",
                    ));
                }
            };
        // The database library (sled) may panic if the disk fails.
        let read = crate::task::spawn_blocking(read).await;
        let read = read.map_err(|_| Status::internal("cannot read the metrics store"))?;
        let mut reply =
            read.map_err(|error| Status::internal(muster_cluster::error_chain(&error)))?;
        for mark in &mut reply.marks {
            mark.text = mask_reason(&mark.text);
        }
        Ok(reply)
    }
}
