//! The limits of the HTTP server for metrics, health checks and the dashboard.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::net::SocketAddr;
use std::time::Duration;

use smalti::internal::http::{self, Answer, StatusCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The size of a response that does not fit in the socket buffers.
const LARGE: usize = 32 << 20;

/// Less than the server's header timeout, which would also close idle connections.
const PROMPTLY: Duration = Duration::from_secs(4);

async fn server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(http::serve(listener, |target| match target.path {
        "/large" => Answer::plain(StatusCode::OK, &"x".repeat(LARGE)),
        _ => Answer::plain(StatusCode::OK, "ok"),
    }));
    address
}

/// Sends a request on a new connection and reads the response up to its status code.
async fn request(address: SocketAddr, path: &str, header: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: node\r\nx: {header}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    (stream, String::from_utf8_lossy(&status[9..]).into_owned())
}

#[tokio::test(start_paused = true)]
async fn idle_clients_are_evicted_and_do_not_block_a_probe() {
    // A paused clock does not advance while a blocking task runs, so only a hang can time out.
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv_timeout(crate::nodes::TIMEOUT));
    let address = server().await;
    let test = async {
        let mut idle = Vec::new();
        for _ in 0..100 {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        assert_eq!(request(address, "/livez", "").await.1, "200");
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0);
    };
    tokio::time::timeout(PROMPTLY, test).await.unwrap();
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let address = server().await;
    assert_eq!(request(address, "/", &"x".repeat(8_000)).await.1, "200");
    assert_eq!(request(address, "/", &"x".repeat(40_000)).await.1, "431");
}

#[tokio::test]
async fn a_client_that_does_not_read_is_disconnected() {
    let (mut stream, status) = request(server().await, "/large", "").await;
    assert_eq!(status, "200");
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(41)).await;
    tokio::time::resume();
    let received = stream.read_to_end(&mut Vec::new()).await.unwrap();
    assert!(received < LARGE, "the whole response was sent");
}
