//! Waits for an exiting process to release a port or a lock. A killed process keeps both until its
//! last thread has exited, which can be later than the start of its replacement.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The number of connections that may wait to be accepted, if the system allows as many. All workers
/// dial a new leader at once. With the default of 128, the others would retry after seconds.
const BACKLOG: i32 = 4096;

/// Binds a listener, and waits up to three seconds if the address is in use.
///
/// # Errors
/// Returns an error if the address stays in use or cannot be bound.
pub async fn bind_when_free(address: SocketAddr) -> io::Result<TcpListener> {
    let is_in_use = |error: &io::Error| error.kind() == io::ErrorKind::AddrInUse;
    let listener = retry(|| TcpListener::bind(address), is_in_use).await?;
    rustix::net::listen(&listener, BACKLOG)?;
    Ok(listener)
}

/// Repeats `acquire` while its error satisfies `is_in_use`, for at most [`TIMEOUT`].
pub(crate) async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    acquire: impl Fn() -> F,
    is_in_use: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match acquire().await {
            Err(error) if is_in_use(&error) && Instant::now() < deadline => {}
            result => return result,
        }
        // The kernel has no notification for a port that becomes free, so poll.
        sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn address_is_bound_after_its_holder_releases_it() {
        let holder = TcpListener::bind("127.0.0.3:0").await.unwrap();
        let address = holder.local_addr().unwrap();
        let (listener, ()) = tokio::join!(biased; bind_when_free(address), async { drop(holder) });
        assert_eq!(listener.unwrap().local_addr().unwrap(), address);
    }

    #[tokio::test]
    async fn hundreds_of_connections_wait_to_be_accepted() {
        let listener = bind_when_free(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap_or_default();
        // A closed connection keeps its place in the queue.
        for _ in 0..limit.trim().parse().unwrap_or(0).min(512) {
            std::net::TcpStream::connect_timeout(&address, Duration::from_secs(10)).unwrap();
        }
    }

    #[tokio::test]
    async fn other_errors_are_not_retried() {
        let num_attempts = Cell::new(0);
        let acquire = || async {
            num_attempts.set(num_attempts.get() + 1);
            Err::<(), _>(num_attempts.get())
        };
        assert_eq!(retry(acquire, |attempt| *attempt < 3).await, Err(3));
    }
}
