//! One table of TCP scenarios, which runs on the simulator and on the sockets of Linux.
//!
//! The documentation of `smalti_sim::net` names each step whose results differ.

use std::io::ErrorKind::{AddrInUse, BrokenPipe, ConnectionRefused, ConnectionReset};
use std::io::{self, ErrorKind};
use std::time::Duration;

use smalti_sim::{Simulation, net, sleep};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use self::Action::{
    Accept, Close, CloseListener, Connect, Listen, Read, ReadEnd, Shutdown, WaitForData, Write,
    WriteUntilError,
};

/// The steps with which most scenarios begin.
const CONNECTED: &[SocketStep] = &[server(Listen), client(Connect), server(Accept)];

const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "close with all data read",
        setup: CONNECTED,
        steps: &[
            client(Write("headbody")),
            server(Read("head")),
            server(Read("body")),
            server(Close),
            client(ReadEnd),
        ],
    },
    Scenario {
        name: "close with no data read",
        setup: CONNECTED,
        steps: &[
            client(Write("headbody")),
            server(WaitForData),
            server(Close),
            client(ReadEnd).fails(ConnectionReset),
        ],
    },
    Scenario {
        name: "close with part of the data read",
        setup: CONNECTED,
        steps: &[
            client(Write("headbody")),
            server(Read("head")),
            server(Close),
            client(ReadEnd).fails(ConnectionReset),
            client(ReadEnd),
            client(Write("more")).fails(BrokenPipe),
        ],
    },
    Scenario {
        name: "write after a reset",
        setup: CONNECTED,
        steps: &[
            client(Write("headbody")),
            server(Read("head")),
            server(Close),
            client(WriteUntilError).fails(ConnectionReset),
            client(Write("more")).fails(BrokenPipe),
            client(Shutdown),
        ],
    },
    Scenario {
        name: "response before a close with unread data",
        setup: CONNECTED,
        steps: &[
            client(Write("headbody")),
            server(Read("head")),
            server(Write("no")),
            server(Close),
            client(Read("no")).but_simulator_fails(ConnectionReset),
        ],
    },
    Scenario {
        name: "half-close",
        setup: CONNECTED,
        steps: &[
            client(Write("ping")),
            client(Shutdown),
            client(Write("more")).fails(BrokenPipe),
            server(Read("ping")),
            server(ReadEnd),
            server(Write("pong")),
            server(Close),
            client(Read("pong")),
            client(ReadEnd),
        ],
    },
    Scenario {
        name: "write after the end of the stream",
        setup: CONNECTED,
        steps: &[
            server(Close),
            client(ReadEnd),
            client(Write("ping")),
            client(WriteUntilError).fails(BrokenPipe),
            client(ReadEnd),
        ],
    },
    Scenario {
        name: "write after a close that the writer has not seen",
        setup: CONNECTED,
        steps: &[
            server(Close),
            client(WaitForData),
            client(WriteUntilError)
                .fails(BrokenPipe)
                .but_simulator_fails(ConnectionReset),
        ],
    },
    Scenario {
        name: "connection that survives its listener",
        setup: CONNECTED,
        steps: &[
            server(CloseListener),
            client(Write("ping")),
            server(Read("ping")),
            server(Listen).but_simulator_fails(AddrInUse),
        ],
    },
    Scenario {
        name: "refused connection",
        setup: &[server(Listen), server(CloseListener)],
        steps: &[client(Connect).fails(ConnectionRefused)],
    },
    Scenario {
        name: "listener that closes with a pending connection",
        setup: &[server(Listen), client(Connect)],
        steps: &[
            server(CloseListener),
            client(ReadEnd).fails(ConnectionReset),
        ],
    },
    Scenario {
        name: "address in use",
        setup: &[server(Listen)],
        steps: &[
            server(Listen).fails(AddrInUse),
            server(CloseListener),
            server(Listen),
        ],
    },
];

struct Scenario {
    name: &'static str,
    setup: &'static [SocketStep],
    steps: &'static [SocketStep],
}

impl Scenario {
    fn all_steps(&self) -> impl Iterator<Item = &SocketStep> {
        self.setup.iter().chain(self.steps)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Client,
    Server,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Listen,
    CloseListener,
    Connect,
    Accept,
    /// Waits until data or the end of the stream has arrived, and reads nothing.
    WaitForData,
    Read(&'static str),
    ReadEnd,
    Write(&'static str),
    WriteUntilError,
    Shutdown,
    Close,
}

/// An action, and the error that it must return.
struct SocketStep {
    side: Side,
    action: Action,
    #[cfg_attr(
        not(target_os = "linux"),
        allow(dead_code, reason = "only the test of Linux reads it")
    )]
    on_linux: Option<ErrorKind>,
    in_simulator: Option<ErrorKind>,
}

const fn client(action: Action) -> SocketStep {
    SocketStep {
        side: Side::Client,
        action,
        on_linux: None,
        in_simulator: None,
    }
}

const fn server(action: Action) -> SocketStep {
    SocketStep {
        side: Side::Server,
        ..client(action)
    }
}

impl SocketStep {
    const fn fails(self, kind: ErrorKind) -> Self {
        Self {
            on_linux: Some(kind),
            in_simulator: Some(kind),
            ..self
        }
    }

    const fn but_simulator_fails(self, kind: ErrorKind) -> Self {
        Self {
            in_simulator: Some(kind),
            ..self
        }
    }
}

/// A TCP stack, and the address of the server.
trait Stack {
    type Listener;
    type Stream: AsyncRead + AsyncWrite + Unpin;

    async fn listen(&mut self) -> io::Result<Self::Listener>;
    async fn connect(&self) -> io::Result<Self::Stream>;
    async fn accept(listener: &Self::Listener) -> io::Result<Self::Stream>;
    async fn wait_for_data(stream: &Self::Stream) -> io::Result<()>;
}

/// The sockets of one side.
struct Sockets<S: Stack> {
    listener: Option<S::Listener>,
    stream: Option<S::Stream>,
}

impl<S: Stack> Sockets<S> {
    const fn new() -> Self {
        Self {
            listener: None,
            stream: None,
        }
    }

    const fn stream(&mut self) -> &mut S::Stream {
        self.stream.as_mut().expect("the side is connected")
    }

    async fn perform(&mut self, stack: &mut S, action: Action) -> io::Result<()> {
        match action {
            Listen => self.listener = Some(stack.listen().await?),
            CloseListener => self.listener = None,
            Connect => self.stream = Some(stack.connect().await?),
            Accept => {
                let listener = self.listener.as_ref().expect("the side is listening");
                self.stream = Some(S::accept(listener).await?);
            }
            WaitForData => S::wait_for_data(self.stream()).await?,
            Read(expected) => {
                let mut bytes = vec![0; expected.len()];
                self.stream().read_exact(&mut bytes).await?;
                assert_eq!(bytes, expected.as_bytes());
            }
            ReadEnd => {
                let count = self.stream().read(&mut [0]).await?;
                assert_eq!(count, 0);
            }
            Write(text) => self.stream().write_all(text.as_bytes()).await?,
            WriteUntilError => loop {
                self.stream().write_all(&[0; 1024]).await?;
            },
            Shutdown => self.stream().shutdown().await?,
            Close => self.stream = None,
        }
        Ok(())
    }
}

struct Simulated;

impl Stack for Simulated {
    type Listener = net::TcpListener;
    type Stream = net::TcpStream;

    async fn listen(&mut self) -> io::Result<Self::Listener> {
        net::TcpListener::bind("0.0.0.0:80").await
    }

    async fn connect(&self) -> io::Result<Self::Stream> {
        net::TcpStream::connect("server:80").await
    }

    async fn accept(listener: &Self::Listener) -> io::Result<Self::Stream> {
        Ok(listener.accept().await?.0)
    }

    fn wait_for_data(_: &Self::Stream) -> impl Future<Output = io::Result<()>> {
        // The packets of the previous step have already arrived.
        std::future::ready(Ok(()))
    }
}

#[test]
fn the_scenarios_pass_in_the_simulator() {
    for scenario in SCENARIOS {
        let run = move |side: Side| async move {
            let mut sockets = Sockets::<Simulated>::new();
            for step in scenario.all_steps() {
                // Both hosts allot one second to each step, which keeps the steps in order.
                let end_of_step = sleep(Duration::from_secs(1));
                if step.side == side {
                    let result = sockets.perform(&mut Simulated, step.action).await;
                    let error = result.err().map(|error| error.kind());
                    assert_eq!(error, step.in_simulator, "{:?}", step.action);
                }
                end_of_step.await;
            }
            smalti_sim::AppResult::Ok(())
        };
        let simulation = Simulation::new(1)
            .without_tokio_timers()
            .client("server", move || run(Side::Server))
            .client("client", move || run(Side::Client));
        if let Err(error) = simulation.run() {
            panic!("{}: {error}", scenario.name);
        }
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::net::SocketAddr;

    use tokio::net::{TcpListener, TcpStream};

    use super::{SCENARIOS, Side, Sockets, Stack};

    struct Loopback(SocketAddr);

    impl Stack for Loopback {
        type Listener = TcpListener;
        type Stream = TcpStream;

        async fn listen(&mut self) -> io::Result<TcpListener> {
            let listener = TcpListener::bind(self.0).await?;
            self.0 = listener.local_addr()?;
            Ok(listener)
        }

        async fn connect(&self) -> io::Result<TcpStream> {
            TcpStream::connect(self.0).await
        }

        async fn accept(listener: &TcpListener) -> io::Result<TcpStream> {
            Ok(listener.accept().await?.0)
        }

        async fn wait_for_data(stream: &TcpStream) -> io::Result<()> {
            stream.peek(&mut [0]).await.map(drop)
        }
    }

    #[tokio::test]
    async fn the_scenarios_pass_on_linux() {
        for scenario in SCENARIOS {
            // Other tests use 127.0.0.1, and could take the port after its listener has closed.
            let mut stack = Loopback(SocketAddr::from(([127, 0, 0, 80], 0)));
            let mut client = Sockets::<Loopback>::new();
            let mut server = Sockets::<Loopback>::new();
            for step in scenario.all_steps() {
                let sockets = match step.side {
                    Side::Client => &mut client,
                    Side::Server => &mut server,
                };
                let result = sockets.perform(&mut stack, step.action).await;
                let error = result.err().map(|error| error.kind());
                assert_eq!(error, step.on_linux, "{}: {:?}", scenario.name, step.action);
            }
        }
    }
}
