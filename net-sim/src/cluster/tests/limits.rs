//! Tests that the transport enforces its limits.

use futures_util::FutureExt;
use smalti_core::runtime::SendStream;
use smalti_core::runtime::limits::{
    CONNECTION_WINDOW, HANDSHAKE_TIMEOUT, IDLE_TIMEOUT, KEEP_ALIVE_INTERVAL, SEND_WINDOW,
    STREAM_WINDOW, STREAMS_MAX,
};

use super::*;
use crate::timeout;

const SECOND: Duration = Duration::from_secs(1);

/// Accepts one connection and all its streams, and never reads.
async fn accept_without_reading(runtime: Arc<dyn Backend>) -> AppResult {
    let endpoint = bind(&*runtime, 0).await;
    let connection = endpoint.accept().await.ok_or("closed")?;
    runtime.spawn(
        "hoard",
        Box::pin(async move {
            let _endpoint = endpoint;
            let mut streams = Vec::new();
            while let Ok(stream) = connection.accept().await {
                streams.push(stream);
            }
        }),
    );
    Ok(())
}

/// Runs `client` against [`accept_without_reading`] on each executor. The hosts are partitioned at
/// `partition_at`.
fn on_each<F: Future<Output = AppResult> + 'static>(
    partition_at: Option<Duration>,
    client: fn(Arc<dyn Backend>, Arc<dyn Connection>) -> F,
) {
    run_over_each(|| {
        let simulation = Simulation::new(1).host_on_runtime("server", accept_without_reading);
        let simulation = simulation.host_on_runtime("client", move |runtime| async move {
            let endpoint = bind(&*runtime, 1).await;
            client(runtime, dial(&*endpoint, 0).await?).await
        });
        simulation.script(move |control| async move {
            if let Some(at) = partition_at {
                control.sleep(at).await;
                control.partition("server", "client");
            }
        })
    });
}

/// Writes until the stream has been blocked for three seconds, and returns the number of bytes.
/// QUIC is slow if packets are reordered, so a shorter pause may only be a full send window.
async fn fill(send: &mut dyn SendStream) -> u32 {
    let mut total = 0;
    loop {
        let mut chunks = [Bytes::from_static(&[7; 65_536])];
        match timeout(3 * SECOND, poll_fn(|cx| send.poll_write(cx, &mut chunks))).await {
            Some(written) => total += written.expect("the stream is open") as u32,
            None => return total,
        }
    }
}

#[test]
fn transports_limit_the_number_of_streams() {
    on_each(None, |_, connection| async move {
        let mut streams = Vec::new();
        while let Some(opened) = timeout(SECOND, connection.open()).await {
            let (mut send, recv) = opened?;
            poll_fn(|cx| send.poll_write(cx, &mut [Bytes::from_static(b"x")])).await?;
            streams.push((send, recv));
        }
        // No stream has ended, so the credit that quinn could withhold is available too.
        assert_eq!(streams.len() as u32, STREAMS_MAX + STREAMS_MAX / 7);
        Ok(())
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn transports_enforce_stream_and_connection_windows() {
    on_each(None, |_, connection| async move {
        let mut streams = Vec::new();
        for _ in 0..CONNECTION_WINDOW / STREAM_WINDOW {
            let (mut send, recv) = connection.open().await?;
            assert_eq!(fill(&mut *send).await, STREAM_WINDOW);
            streams.push((send, recv));
        }
        assert_eq!(fill(&mut *connection.open().await?.0).await, 0);
        Ok(())
    });
}

/// Writes until the stream would wait, and returns the number of bytes.
fn fill_now(send: &mut dyn SendStream) -> u32 {
    let write = || {
        let mut chunks = [Bytes::from_static(&[7; 65_536])];
        let written = poll_fn(|cx| send.poll_write(cx, &mut chunks)).now_or_never()?;
        Some(written.expect("the stream is open") as u32)
    };
    std::iter::from_fn(write).sum()
}

#[test]
fn transports_enforce_the_send_window() {
    on_each(Some(SECOND), |runtime, connection| async move {
        sleep(&*runtime, 2 * SECOND).await;
        let mut streams = Vec::new();
        for _ in 0..4 {
            streams.push(connection.open().await?);
        }
        let first = fill_now(&mut *streams[0].0);
        let second = fill_now(&mut *streams[1].0);
        assert!(second > 0, "one stream has used the whole send window");
        // With QUIC, a blocked stream may overdraw the window by 4 KiB each time it is polled.
        let mut total = first + second;
        assert!((SEND_WINDOW..=SEND_WINDOW + (4 << 10)).contains(&total));
        for index in (0..4).cycle().take(1_000) {
            total += fill_now(&mut *streams[index].0);
        }
        assert!(total <= 2 * SEND_WINDOW, "{total}");
        Ok(())
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_stream_with_a_grown_window_arrives_in_order_and_ends() {
    const LEN: usize = 12 << 20;
    let data = Bytes::from((0..=250).collect::<Vec<u8>>().repeat(LEN / 251));
    run_over_each(|| {
        let sent = data.clone();
        let expected = data.clone();
        let simulation = Simulation::new(1).host_on_runtime("server", move |runtime| {
            let expected = expected.clone();
            async move {
                let endpoint = bind(&*runtime, 0).await;
                let connection = endpoint.accept().await.ok_or("closed")?;
                let (_send, mut recv) = connection.accept().await?;
                let mut chunks = Vec::new();
                while let Some(len) = poll_fn(|cx| recv.poll_read(cx, &mut chunks, 50_000)).await? {
                    assert!(len > 0);
                }
                assert!(chunks.concat() == expected);
                // The client closes the connection by dropping its handles.
                let closed = connection.closed().await;
                assert!(matches!(closed, ConnectionError::ClosedByPeer { .. }));
                Ok(())
            }
        });
        let simulation = simulation.host_on_runtime("client", move |runtime| {
            let mut rest = [sent.clone()];
            async move {
                let endpoint = bind(&*runtime, 1).await;
                let (mut send, recv) = dial(&*endpoint, 0).await?.open().await?;
                while !rest[0].is_empty() {
                    poll_fn(|cx| send.poll_write(cx, &mut rest)).await?;
                }
                send.finish();
                poll_fn(|cx| send.poll_stopped(cx)).await?;
                drop((send, recv));
                sleep(&*runtime, SECOND).await;
                Ok(())
            }
        });
        simulation.script(|control| async move {
            let mut links = LinkFaults::constant(Duration::from_millis(75));
            control.links(links);
            control
                .wait_until(|| control.bytes_sent("client") > LEN as u64 / 2)
                .await;
            links.loss_ppm = 10_000;
            links.duplicate_ppm = 10_000;
            control.links(links);
        })
    });
}

#[test]
fn transports_close_idle_connections() {
    const PARTITION: Duration = Duration::from_secs(30);
    on_each(Some(PARTITION), |runtime, connection| async move {
        connection.closed().await;
        // The connection may close up to one keep-alive interval late, because QUIC restarts the
        // idle timer when it sends the first unanswered keep-alive.
        let expected = IDLE_TIMEOUT - KEEP_ALIVE_INTERVAL..=IDLE_TIMEOUT + KEEP_ALIVE_INTERVAL;
        let after = runtime.now().since(Instant::ZERO + PARTITION);
        assert!(expected.contains(&after), "{after:?}");
        Ok(())
    });
}

#[test]
fn transports_time_out_handshakes() {
    run_over_each(|| {
        Simulation::new(1).host_on_runtime("alone", |runtime| async move {
            let endpoint = bind(&*runtime, 0).await;
            assert!(dial(&*endpoint, 1).await.is_err());
            let after = runtime.now().since(Instant::ZERO);
            assert!(after.abs_diff(HANDSHAKE_TIMEOUT) < SECOND / 10, "{after:?}");
            Ok(())
        })
    });
}
