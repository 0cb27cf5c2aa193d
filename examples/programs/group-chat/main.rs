//! A peer-to-peer chat. Each process is one participant, and the messages are stored in a
//! replicated list.
//!
//! ```console
//! $ cargo run --example group-chat -- --nickname Alice
//! $ cargo run --example group-chat -- --nickname Bob --color 33      # in another terminal
//! $ cargo run --example group-chat -- --room "$ROOM" --dht           # on machines anywhere
//! ```
//!
//! | Module | Contents |
//! | --- | --- |
//! | `chat` | The replicated participants and messages |
//! | `screen` | Rendering and keyboard input |

mod chat;
mod screen;

use std::error::Error;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser;
use smalti::discovery::BootstrapPeer;
use smalti::{Network, NetworkId, backend::QuicRuntime};

use crate::chat::{Chat, User};
use crate::screen::Screen;

/// Join a chat room. Press Enter to send a message, and Esc or Ctrl-C to leave.
///
/// Participants on one machine find each other automatically. So do the machines of a local
/// network, if the room is an id from `smalti secret`, or with --network-secret. To chat across
/// networks, also pass --dht on every machine, or pass the address of a participant to --peers.
#[derive(Parser)]
#[command(name = "group-chat", version)]
struct Options {
    /// Your display name.
    #[arg(long, short, default_value = "anon")]
    nickname: String,
    /// The ANSI colour of your messages: 31 red, 32 green, 33 yellow, 34 blue, 35 magenta, 36 cyan.
    #[arg(long, short, default_value_t = 32, value_parser = clap::value_parser!(u8).range(31..=36))]
    color: u8,
    /// The room to join. Participants with the same room share a chat.
    ///
    /// A room of 64 hexadecimal digits admits any host that knows it.
    #[arg(long, short, default_value = "lobby")]
    room: String,
    /// Participants in other networks, separated by spaces.
    #[arg(long, short, value_name = "ID@IP:PORT", value_delimiter = ' ')]
    peers: Vec<BootstrapPeer>,
    /// The address to listen on [default: a free port].
    #[arg(long, short, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// A secret that all participants share. Generate it with `smalti secret`.
    ///
    /// Without a secret, a room with an ordinary name stays on this machine.
    #[arg(long, env = "GROUP_CHAT_SECRET", hide_env_values = true)]
    network_secret: Option<String>,
    /// Publish your IP address in the public Mainline DHT, and look up the room there.
    ///
    /// Joining takes about 20 s. Requires --network-secret or a generated room.
    #[arg(long)]
    dht: bool,
    /// The nodes of a private DHT to use instead of the Mainline DHT, separated by commas.
    #[arg(long, value_name = "IP:PORT", value_delimiter = ',', requires = "dht")]
    #[arg(value_parser = smalti::env::list_item)]
    dht_nodes: Vec<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Options::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("group-chat: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(options: Options) -> Result<(), Box<dyn Error + Send + Sync>> {
    let terminated = termination()?;
    // Each room is a separate network, so a participant's address is not revealed to other rooms.
    let id = NetworkId::from(options.room.as_str());
    let mut builder = Network::builder(id.derive("group chat"))
        .with_addresses(options.listen)
        .with_bootstrap(options.peers);
    if let Some(secret) = options.network_secret {
        builder = builder.with_network_secret(secret);
    }
    if options.dht {
        builder = builder.with_dht();
    }
    let mut runtime = QuicRuntime::new();
    if !options.dht_nodes.is_empty() {
        runtime = runtime.with_dht_nodes(options.dht_nodes);
    }
    let network = builder.build_on(Arc::new(runtime)).await?;
    // A generated room is a credential, so the screen shows only its start.
    let room = if id.is_generated() {
        id.short()
    } else {
        options.room
    };
    println!("joining '{room}' as {}", network.local().addr());

    let user = User {
        nickname: options.nickname,
        color: options.color,
    };
    let result = smalti::select! {
        () = terminated => Ok(()),
        result = participate(&network, &room, user) => result,
    };
    // A graceful shutdown releases the lease and this node's votes, so the room continues without
    // waiting for a timeout.
    network.shutdown().await;
    result
}

async fn participate(
    network: &Network,
    room: &str,
    user: User,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let chat = Chat::join(network, user).await?;
    smalti::select! {
        never = chat.stay_online() => match never {},
        result = Screen::open(room)?.run(&chat) => result,
    }
}

/// Returns a future that completes if the terminal is closed or the process is asked to exit.
#[cfg(unix)]
fn termination() -> std::io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut hangup = signal(SignalKind::hangup())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        smalti::select! {
            _ = hangup.recv() => {},
            _ = terminate.recv() => {},
        }
    })
}

#[cfg(not(unix))]
fn termination() -> std::io::Result<impl Future<Output = ()>> {
    Ok(std::future::pending())
}
