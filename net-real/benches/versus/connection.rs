//! A buffered TCP connection for the etcd and NATS clients.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Result;

/// The delay between attempts to find the leader of a cluster that is starting.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Connection {
    socket: TcpStream,
    pub(crate) input: BytesMut,
    pub(crate) output: BytesMut,
}

impl Connection {
    pub(crate) async fn open(server: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(server).await?;
        socket.set_nodelay(true)?;
        Ok(Self {
            socket,
            input: BytesMut::new(),
            output: BytesMut::new(),
        })
    }

    /// Writes all output, and then waits for more input. This method is cancel safe.
    pub(crate) async fn exchange(&mut self) -> Result<()> {
        self.socket.write_all_buf(&mut self.output).await?;
        self.input.reserve(32 << 10);
        if self.socket.read_buf(&mut self.input).await? == 0 {
            return Err("the server closed the connection".into());
        }
        Ok(())
    }
}
