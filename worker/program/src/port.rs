//! A TCP listener that serves each client on its own thread. Dropping it closes all connections.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

/// A listening port.
pub struct Port {
    address: SocketAddr,
    clients: Clients,
}

#[derive(Clone, Default)]
struct Clients(Arc<Mutex<Connections>>);

#[derive(Default)]
struct Connections {
    open: HashMap<u64, TcpStream>,
    is_closed: bool,
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Port({})", self.address)
    }
}

impl Port {
    /// Binds a free port of `host`. Each client gets a unique number and a dedicated thread.
    ///
    /// # Errors
    /// Returns an error if the port cannot be bound or the thread cannot be spawned.
    pub fn open(
        host: IpAddr,
        serve: impl Fn(u64, TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let listener = muster_collective::ports::listen(host)?;
        let address = listener.local_addr()?;
        let clients = Clients::default();
        let thread_clients = clients.clone();
        let serve = Arc::new(serve);
        thread::Builder::new()
            .name("port".to_owned())
            .spawn(move || thread_clients.accept(&listener, &serve))?;
        Ok(Self { address, clients })
    }

    /// Returns the listening address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        let mut clients = self.clients.lock();
        clients.is_closed = true;
        for client in clients.open.values() {
            let _ = client.shutdown(Shutdown::Both);
        }
        drop(clients);
        // Wake the accept thread.
        let _ = TcpStream::connect(self.address);
    }
}

impl Clients {
    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn accept<F>(&self, listener: &TcpListener, serve: &Arc<F>)
    where
        F: Fn(u64, TcpStream) -> io::Result<()> + Send + Sync + 'static,
    {
        for (client, stream) in (0u64..).zip(listener.incoming()) {
            let mut clients = self.lock();
            if clients.is_closed {
                return;
            }
            let Ok(stream) = stream else { continue };
            let Ok(handle) = stream.try_clone() else {
                continue;
            };
            clients.open.insert(client, handle);
            drop(clients);
            let thread_clients = self.clone();
            let serve = Arc::clone(serve);
            let spawned = thread::Builder::new()
                .name("client".to_owned())
                .spawn(move || {
                    if let Err(error) = serve(client, stream) {
                        tracing::debug!(%error, client, "a program's connection was closed");
                    }
                    thread_clients.lock().open.remove(&client);
                });
            if spawned.is_err() {
                self.lock().open.remove(&client);
            }
        }
    }
}
