"""Submit jobs to a cluster and follow them. Needs only the standard library and the ``muster`` command.

Example:
    client = Client("10.0.0.1:4600")
    job = client.submit("job.toml", name="digits", overrides={"train.seed": 7})
    print(client.wait(job, timeout=3600).metrics)
"""

from muster.client._client import Client
from muster.client._errors import (
    BinaryNotFoundError,
    ClusterUnreachableError,
    InvalidRequestError,
    JobFailedError,
    JobNotFoundError,
    MusterError,
    WaitTimeoutError,
)
from muster.client._records import Job, JobResult, JobStatus, LogLine, Submission

__all__ = [
    "BinaryNotFoundError",
    "Client",
    "ClusterUnreachableError",
    "InvalidRequestError",
    "Job",
    "JobFailedError",
    "JobNotFoundError",
    "JobResult",
    "JobStatus",
    "LogLine",
    "MusterError",
    "Submission",
    "WaitTimeoutError",
]
