//! The TCP and UDP sockets of applications experience the faults of the simulation.

use std::io::{self, ErrorKind};
use std::time::Duration;

use smalti_sim::faults::{Churn, FaultPlan, LinkFaults};
use smalti_sim::net::{TcpListener, TcpStream, UdpSocket, lookup_host};
use smalti_sim::{AppResult, Control, Nat, Simulation, check, sleep, timeout};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const SECOND: Duration = Duration::from_secs(1);

/// Echoes the bytes of one connection at a time.
async fn echo() -> AppResult {
    let listener = TcpListener::bind("0.0.0.0:7").await?;
    loop {
        let (mut reader, mut writer) = tokio::io::split(listener.accept().await?.0);
        // A failed connection must not stop the server.
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    }
}

fn with_echo(seed: u64) -> Simulation {
    Simulation::new(seed).service("server", |_| echo())
}

/// Returns the round-trip time of one byte.
async fn ping(stream: &mut TcpStream, clock: &smalti_core::Network) -> io::Result<Duration> {
    let begun = clock.clock().now();
    stream.write_u8(7).await?;
    assert_eq!(stream.read_u8().await?, 7);
    Ok(clock.clock().now() - begun)
}

/// Connects, injects `fault` at 1 s, and sends one byte at 2 s.
fn ping_after<F: Future<Output = ()> + 'static>(
    fault: fn(Control) -> F,
    expect: fn(io::Result<Duration>),
) {
    for configure in [std::convert::identity, Simulation::without_tokio_timers] {
        let simulation = with_echo(1).host("user", move |network| async move {
            let two_seconds = sleep(2 * SECOND);
            let mut stream = TcpStream::connect("server:7").await?;
            assert!(ping(&mut stream, &network).await? < SECOND / 5);
            two_seconds.await;
            expect(ping(&mut stream, &network).await);
            Ok(())
        });
        let simulation = simulation.script(move |control| async move {
            control.sleep(SECOND).await;
            fault(control).await;
        });
        configure(simulation).run().expect("the run passes");
    }
}

#[test]
fn a_partition_delays_a_connection_and_eventually_times_it_out() {
    ping_after(
        |control| async move {
            control.partition("user", "server");
            control.sleep(21 * SECOND).await;
            control.repair_all();
        },
        |time| assert!((20 * SECOND..27 * SECOND).contains(&time.unwrap())),
    );
    ping_after(
        |control| async move { control.partition_oneway("server", "user") },
        |time| assert_eq!(time.unwrap_err().kind(), ErrorKind::TimedOut),
    );
}

#[test]
fn a_pause_delays_the_reply_for_longer_than_the_connection_timeout() {
    ping_after(
        |control| async move {
            control.pause("server");
            control.sleep(151 * SECOND).await;
            control.resume("server");
        },
        |time| assert!((150 * SECOND..151 * SECOND).contains(&time.unwrap())),
    );
}

#[test]
fn a_restarted_host_resets_its_connections() {
    ping_after(
        |control| async move {
            control.crash("server");
            control.sleep(3 * SECOND).await;
            control.restart("server");
        },
        |time| assert_eq!(time.unwrap_err().kind(), ErrorKind::ConnectionReset),
    );
}

#[test]
fn a_connection_breaks_if_its_host_changes_address() {
    ping_after(
        |control| async move { control.relocate("user") },
        |time| assert_eq!(time.unwrap_err().kind(), ErrorKind::ConnectionReset),
    );
}

#[test]
fn a_stream_arrives_intact_on_a_bad_network_with_a_slow_reader() {
    check(12, |seed| {
        let mut links = LinkFaults::default();
        links.loss_ppm = [0, 20_000, 100_000][seed as usize % 3];
        links.duplicate_ppm = 20_000;
        links.corrupt_ppm = 20_000;
        let sent: Vec<u8> = (0..400_000u32).map(|n| (n % 251) as u8).collect();
        let simulation = with_echo(seed).client("user", move || {
            let sent = sent.clone();
            async move {
                let (mut reader, mut writer) =
                    tokio::io::split(TcpStream::connect("server:7").await?);
                let write = async {
                    writer.write_all(&sent).await?;
                    writer.shutdown().await
                };
                let read = async {
                    sleep(10 * SECOND).await;
                    let mut received = Vec::new();
                    let mut buffer = [0; 4_000];
                    while let count @ 1.. = reader.read(&mut buffer).await? {
                        received.extend_from_slice(&buffer[..count]);
                        sleep(SECOND / 10).await;
                    }
                    Ok(received)
                };
                let ((), received) = futures_util::future::try_join(write, read).await?;
                assert!(received == sent);
                Ok(())
            }
        });
        simulation.faults(FaultPlan::default().with_links(links))
    });
}

#[test]
fn a_writer_waits_for_its_reader_and_fails_once_the_reader_has_closed() {
    let simulation = Simulation::new(1).service("server", |_| async {
        let listener = TcpListener::bind("0.0.0.0:7").await?;
        let idle = listener.accept().await?;
        drop(listener.accept().await?);
        sleep(100 * SECOND).await;
        drop(idle);
        Ok(())
    });
    let simulation = simulation.client("user", || async {
        let megabyte = vec![0; 1 << 20];
        let mut unread = TcpStream::connect("server:7").await?;
        assert!(
            timeout(10 * SECOND, unread.write_all(&megabyte))
                .await
                .is_none()
        );
        let mut closed = TcpStream::connect("server:7").await?;
        let result = timeout(10 * SECOND, closed.write_all(&megabyte)).await;
        assert_eq!(
            result.unwrap().unwrap_err().kind(),
            ErrorKind::ConnectionReset
        );
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn a_server_binds_its_port_again_after_any_crash_and_plans_do_not_crash_clients() {
    check(10, |seed| {
        let often = Churn {
            every: SECOND / 2,
            lasts: SECOND / 10,
        };
        let starts = std::cell::Cell::new(0);
        let simulation = with_echo(seed).client("user", move || {
            assert_eq!(starts.replace(1), 0, "the client has restarted");
            async {
                // Many attempts are abandoned during the handshake.
                for millis in 0..400 {
                    let attempt = async { TcpStream::connect("server:7").await?.write_u8(1).await };
                    timeout(Duration::from_millis(5 + millis % 40), attempt).await;
                }
                Ok(())
            }
        });
        simulation.faults(FaultPlan::default().with_crashes(often))
    });
}

#[test]
fn a_host_behind_a_nat_connects_out_and_to_itself() {
    let simulation = with_echo(1).host("user", |network| async move {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let local = TcpStream::connect(("localhost", listener.local_addr()?.port())).await?;
        assert_eq!(listener.accept().await?.1, local.local_addr()?);
        ping(&mut TcpStream::connect("server:7").await?, &network).await?;
        Ok(())
    });
    simulation.behind("user", Nat::Symmetric).run().unwrap();
}

#[test]
fn datagrams_are_lost_and_duplicated() {
    let received = |links: LinkFaults| {
        let count = std::rc::Rc::new(std::cell::Cell::new(0));
        let counted = count.clone();
        let simulation = Simulation::new(1).client("receiver", move || {
            let count = counted.clone();
            async move {
                let socket = UdpSocket::bind("0.0.0.0:53").await?;
                let mut buffer = [0; 8];
                while let Some(datagram) = timeout(SECOND, socket.recv_from(&mut buffer)).await {
                    let (len, from) = datagram?;
                    assert_eq!(&buffer[..len], b"ping");
                    assert_eq!(Some(from), lookup_host("sender:99").await?.next());
                    count.set(count.get() + 1);
                }
                Ok(())
            }
        });
        let simulation = simulation.client("sender", || async {
            let socket = UdpSocket::bind("0.0.0.0:99").await?;
            socket.connect("receiver:53").await?;
            for _ in 0..200 {
                socket.send(b"ping").await?;
            }
            Ok(())
        });
        let plan = FaultPlan::default().with_links(links);
        simulation.faults(plan).run().unwrap();
        count.get()
    };
    let [mut lossy, mut doubling] = [LinkFaults::default(); 2];
    lossy.loss_ppm = 500_000;
    doubling.duplicate_ppm = 1_000_000;
    assert_eq!(received(LinkFaults::default()), 200);
    assert!((70..130).contains(&received(lossy)));
    assert_eq!(received(doubling), 400);
}

#[test]
fn bad_addresses_are_rejected() {
    let simulation = with_echo(1).client("user", || async {
        for (address, kind) in [
            ("server", ErrorKind::InvalidInput),
            ("unknown:7", ErrorKind::NotFound),
            ("server:8", ErrorKind::ConnectionRefused),
        ] {
            assert_eq!(TcpStream::connect(address).await.unwrap_err().kind(), kind);
        }
        Ok(())
    });
    simulation.run().unwrap();
    let outside = futures_util::FutureExt::now_or_never(TcpListener::bind("0.0.0.0:7"));
    assert_eq!(outside.unwrap().unwrap_err().kind(), ErrorKind::Unsupported);
}

#[test]
fn a_real_socket_fails_the_run_and_names_its_replacement() {
    let simulation = Simulation::new(1).client("server", || async {
        tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        Ok(())
    });
    let error = simulation.run().unwrap_err().to_string();
    assert!(error.contains("with `smalti_sim::net`"), "{error}");
}

#[test]
fn a_client_reads_from_a_server_that_closes_immediately() {
    for seed in 0..20 {
        let simulation = Simulation::new(seed)
            .service("server", |_network| async {
                let listener = TcpListener::bind("0.0.0.0:80").await?;
                loop {
                    listener.accept().await?.0.write_all(b"hello").await?;
                }
            })
            .client("user", || async {
                sleep(Duration::from_secs(1)).await;
                let mut greeting = String::new();
                let mut stream = TcpStream::connect("server:80").await?;
                stream.read_to_string(&mut greeting).await?;
                assert_eq!(greeting, "hello");
                Ok(())
            });
        simulation.run().unwrap();
    }
}
