"""The exceptions of the client."""

from muster.client._records import JobResult


class MusterError(Exception):
    """The base class of the client's exceptions."""


class BinaryNotFoundError(MusterError):
    """The ``muster`` command is missing, or is not executable."""


class ClusterUnreachableError(MusterError):
    """No coordinator responded. A request may still have taken effect if only the response was lost."""


class InvalidRequestError(MusterError):
    """A job or an argument is invalid, or the cluster rejected the request."""


class JobNotFoundError(InvalidRequestError):
    """The cluster has no job with this name."""


class WaitTimeoutError(MusterError, TimeoutError):
    """The job did not finish in time. It is not cancelled."""


class JobFailedError(MusterError):
    """The job failed, was cancelled or was interrupted. ``result`` has the details."""

    def __init__(self, result: JobResult) -> None:
        # Pickle recreates an exception from these arguments.
        super().__init__(result)
        self.result = result

    def __str__(self) -> str:
        return ": ".join(filter(None, (f"job {self.result.name}", self.result.state, self.result.reason)))
