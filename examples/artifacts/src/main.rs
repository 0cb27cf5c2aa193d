//! Runs the server, or transfers one file.

use std::error::Error;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use artifacts::client::{Client, TransferError};
use artifacts::protocol::Digest;
use artifacts::server;
use clap::{Parser, Subcommand};
use smalti::discovery::PeerAddr;
use smalti::{Network, NetworkBuilder, standalone};

/// Store large files on a server
///
/// The server prints its address, and an upload prints the digest of the file:
///
///   artifacts serve
///   artifacts put SERVER FILE
///   artifacts get SERVER DIGEST COPY
///
/// You can kill either side during a transfer. Run the same command again, and the
/// transfer resumes.
#[derive(Parser)]
#[command(name = "artifacts", version, verbatim_doc_comment)]
struct Options {
    /// The name of the network. To span machines, pass an id from `smalti secret` instead.
    #[arg(long, global = true, default_value = "artifacts")]
    network: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Store artifacts until Ctrl-C.
    Serve {
        /// The directory for the node's key and the artifacts.
        #[arg(long, default_value = "artifacts-data")]
        data_dir: PathBuf,
        /// The address to listen on.
        #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:7450")]
        listen: SocketAddr,
    },
    /// Upload a file, and print its digest.
    Put {
        /// The address that the server has printed, as ID@IP:PORT.
        server: PeerAddr,
        /// The file to upload.
        file: PathBuf,
    },
    /// Download and verify an artifact.
    Get {
        /// The address that the server has printed, as ID@IP:PORT.
        server: PeerAddr,
        /// The digest that the upload has printed.
        digest: Digest,
        /// The file to create. The bytes collect in FILE.partial.
        file: PathBuf,
    },
}

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let node = Network::builder(options.network.as_str()).no_auto_bootstrap();
    let result = match options.command {
        Command::Serve { data_dir, listen } => {
            serve(node.with_data_dir(data_dir).with_addresses([listen])).await
        }
        Command::Put { server, file } => put(node, server, &file).await,
        Command::Get {
            server,
            digest,
            file,
        } => get(node, server, digest, &file).await,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("artifacts: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(node: NetworkBuilder) -> Result<()> {
    let network = node.build().await?;
    let _handlers = server::serve(&network, None)?;
    let running = standalone::run(&network);
    println!("{}", network.local().addr());
    Ok(running.await?)
}

/// Starts a node, and waits until it has found `server`.
async fn connect(node: NetworkBuilder, server: PeerAddr) -> Result<(Network, Client)> {
    let network = node.with_bootstrap(server.clone()).build().await?;
    let mut catalog = network.discovery().catalog_watch();
    let found = catalog.wait_for(|catalog| catalog.get(&server.id).is_some());
    if network
        .clock()
        .timeout(CONNECT_TIMEOUT, found)
        .await
        .is_none()
    {
        return Err(format!("{server} does not respond; check the address and --network").into());
    }
    let client = Client::new(&network, server.id);
    Ok((network, client))
}

async fn put(node: NetworkBuilder, server: PeerAddr, path: &Path) -> Result<()> {
    let mut file = File::open(path).map_err(naming(path))?;
    let (_network, client) = connect(node, server).await?;
    let uploaded = client.upload(&mut file).await.map_err(naming(path))?;
    eprintln!("sent {} of {} bytes", uploaded.sent, file.metadata()?.len());
    println!("{}", uploaded.artifact);
    Ok(())
}

async fn get(node: NetworkBuilder, server: PeerAddr, digest: Digest, path: &Path) -> Result<()> {
    if path.exists() {
        return Err(format!("{} already exists", path.display()).into());
    }
    let (_network, client) = connect(node, server).await?;
    let mut partial = path.as_os_str().to_owned();
    partial.push(".partial");
    let partial = PathBuf::from(partial);
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    let mut file = options.open(&partial).map_err(naming(&partial))?;
    let resumed_at = file.metadata()?.len();
    let downloaded = client.download(digest, &mut file).await;
    let len = file.metadata()?.len();
    if let Err(error) = downloaded {
        // Another attempt could not use these bytes.
        if len == 0 || matches!(error, TransferError::Corrupt) {
            fs::remove_file(&partial).map_err(naming(&partial))?;
        }
        return Err(naming(path)(error).into());
    }
    file.sync_all().map_err(naming(&partial))?;
    fs::rename(&partial, path).map_err(naming(path))?;
    eprintln!("received {} of {len} bytes", len - resumed_at);
    Ok(())
}

/// Returns a function that adds `path` to an error.
fn naming<E: Error>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
}
