//! Adapters that connect the simulated sockets to axum, hyper and tonic.

#[cfg(feature = "hyper")]
pub use self::client::Connector;

#[cfg(feature = "axum")]
mod axum_server {
    use std::io;
    use std::net::SocketAddr;

    use crate::net::{TcpListener, TcpStream};

    impl axum::serve::Listener for TcpListener {
        type Io = TcpStream;
        type Addr = SocketAddr;

        async fn accept(&mut self) -> (TcpStream, SocketAddr) {
            let accepted = Self::accept(self).await;
            accepted.expect("a simulated listener does not fail")
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Self::local_addr(self)
        }
    }
}

#[cfg(feature = "tonic")]
mod tonic_server {
    use std::io;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tonic::transport::server::{Connected, TcpConnectInfo};

    use crate::net::{TcpListener, TcpStream};

    impl futures_core::Stream for TcpListener {
        type Item = io::Result<TcpStream>;

        fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
            self.poll_accept(cx).map_ok(|(stream, _)| stream).map(Some)
        }
    }

    impl Connected for TcpStream {
        type ConnectInfo = TcpConnectInfo;

        fn connect_info(&self) -> TcpConnectInfo {
            TcpConnectInfo {
                local_addr: self.local_addr().ok(),
                remote_addr: self.peer_addr().ok(),
            }
        }
    }
}

#[cfg(feature = "hyper")]
mod client {
    use std::io;
    use std::task::{Context, Poll};

    use hyper::Uri;
    use hyper_util::client::legacy::connect::{Connected, Connection};
    use hyper_util::rt::TokioIo;
    use smalti_core::runtime::BoxFuture;

    use crate::net::TcpStream;

    /// Opens simulated connections for an HTTP or gRPC client.
    ///
    /// The connector supports `http://` URIs, and the default port is 80. Pass the connector to
    /// hyper-util's `Client` or to tonic's `Endpoint::connect_with_connector`.
    ///
    /// ```
    /// use hyper_util::client::legacy::Client;
    /// use hyper_util::rt::TokioExecutor;
    /// use smalti_sim::net::Connector;
    ///
    /// let client: Client<_, String> = Client::builder(TokioExecutor::new()).build(Connector);
    /// ```
    #[derive(Clone, Copy, Debug, Default)]
    pub struct Connector;

    impl tower_service::Service<Uri> for Connector {
        type Response = TokioIo<TcpStream>;
        type Error = io::Error;
        type Future = BoxFuture<'static, io::Result<Self::Response>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, uri: Uri) -> Self::Future {
            Box::pin(async move {
                let (Some("http"), Some(host)) = (uri.scheme_str(), uri.host()) else {
                    let reason = format!("failed to connect to {uri}: expected http://HOST");
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
                };
                let stream = TcpStream::connect((host, uri.port_u16().unwrap_or(80))).await;
                stream.map(TokioIo::new)
            })
        }
    }

    impl Connection for TcpStream {
        fn connected(&self) -> Connected {
            Connected::new()
        }
    }
}
