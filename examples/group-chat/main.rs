//! A peer-to-peer chat. Each process is one participant, and the messages are stored in a
//! replicated list.
//!
//! ```console
//! $ cargo run --example group-chat -- --nickname Alice
//! $ cargo run --example group-chat -- --nickname Bob --color 33      # in another terminal
//! $ cargo run --example group-chat -- --network-secret "$SECRET"      # on machines anywhere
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
use smalti::{Network, backend::QuicRuntime};

use crate::chat::{Chat, User};
use crate::screen::Screen;

/// Join a chat room. Press Enter to send a message, and Esc or Ctrl-C to leave.
///
/// Participants in one local network find each other automatically. To join from elsewhere, use the
/// same --network-secret, or pass the address of any participant to --peers.
#[derive(Parser)]
#[command(name = "group-chat", version)]
struct Options {
    /// Your display name.
    #[arg(long, short, default_value = "anon")]
    nickname: String,
    /// The ANSI colour of your messages: 31 red, 32 green, 33 yellow, 34 blue, 35 magenta, 36 cyan.
    #[arg(long, short, default_value_t = 32, value_parser = clap::value_parser!(u8).range(31..=36))]
    color: u8,
    /// The room to join. Participants with the same room name share a chat.
    #[arg(long, short, default_value = "lobby")]
    room: String,
    /// Participants in other networks, separated by commas.
    #[arg(long, short, value_name = "ID@IP:PORT", value_delimiter = ',')]
    peers: Vec<BootstrapPeer>,
    /// The address to listen on [default: all interfaces, a free port].
    ///
    /// A loopback address restricts the chat to participants on this machine.
    #[arg(long, short, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// A secret that all participants share. Generate it with `smalti secret`.
    ///
    /// Participants with the same secret find each other anywhere using the Mainline DHT, which
    /// takes about 20 s. Without a secret, any host that can reach a participant can join.
    #[arg(long, env = "GROUP_CHAT_SECRET", hide_env_values = true)]
    network_secret: Option<String>,
    /// DHT nodes to use instead of the Mainline DHT, separated by commas. Intended for tests.
    #[arg(
        long,
        value_name = "IP:PORT",
        value_delimiter = ',',
        requires = "network_secret"
    )]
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
    let mut builder = Network::builder("smalti group chat")
        .with_addresses(options.listen)
        .with_bootstrap(options.peers);
    builder = match options.network_secret {
        Some(secret) => builder.with_network_secret(secret).with_dht(),
        None => builder.with_open_network(),
    };
    let mut runtime = QuicRuntime::new();
    if !options.dht_nodes.is_empty() {
        runtime = runtime.with_dht_nodes(options.dht_nodes);
    }
    let network = builder.build_on(Arc::new(runtime)).await?;
    println!("joining '{}' as {}", options.room, network.local().addr());

    let user = User {
        nickname: options.nickname,
        color: options.color,
    };
    let chat = Chat::join(&network, &options.room, user).await?;
    let screen = Screen::open(&options.room)?;
    let result = screen.run(&chat).await;
    chat.leave().await;
    network.shutdown().await;
    result
}
