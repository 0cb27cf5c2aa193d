//! Runs the commands of the example.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use artifacts::protocol::{CHUNK_LEN, Digest};

/// A server process and its working directory, which are removed when this value is dropped.
struct Server {
    child: Child,
    directory: PathBuf,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

#[test]
fn the_commands_resume_and_verify_their_transfers() {
    let name = format!("artifacts-{}", std::process::id());
    let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::create_dir_all(&directory).unwrap();
    let command = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_artifacts"));
        command.current_dir(&directory).args(args);
        command
    };
    let run = |args: &[&str]| {
        let output = command(args).output().unwrap();
        String::from_utf8([output.stderr, output.stdout].concat()).unwrap()
    };
    let mut serve = command(&["serve", "--listen=127.0.0.1:0"]);
    let mut server = Server {
        child: serve.stdout(Stdio::piped()).spawn().unwrap(),
        directory: directory.clone(),
    };
    let mut lines = BufReader::new(server.child.stdout.take().unwrap()).lines();
    let addr = lines.next().unwrap().unwrap();

    let contents = vec![7; CHUNK_LEN + 100];
    let (len, digest) = (contents.len(), Digest::of(&contents).to_string());
    fs::write(directory.join("original"), &contents).unwrap();
    let get = || run(&["get", &addr, &digest, "copy"]);
    assert!(get().contains("does not have this artifact"));

    // An interrupted upload has left the first chunk.
    let partial = directory.join(format!("artifacts-data/files/{digest}.partial"));
    fs::write(partial, &contents[..CHUNK_LEN]).unwrap();
    let put = run(&["put", &addr, "original"]);
    assert_eq!(put, format!("sent 100 of {len} bytes\n{digest}\n"));

    fs::write(directory.join("copy.partial"), "other bytes").unwrap();
    assert!(get().contains("does not match its digest"));
    fs::write(directory.join("copy.partial"), &contents[..len - 9]).unwrap();
    assert_eq!(get(), format!("received 9 of {len} bytes\n"));
    assert!(fs::read(directory.join("copy")).unwrap() == contents);
}
