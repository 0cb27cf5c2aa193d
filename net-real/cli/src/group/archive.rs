//! The file of `smalti group backup --all`, which holds one backup for each group. A line of JSON
//! precedes the backups, and another one follows them.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};
use smalti::GroupId;
use smalti::primitives::{DisplayText, Name};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::data::output::note;

/// The maximum length of a line in bytes.
const LINE_LEN_MAX: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Marker {
    /// The groups that were to be saved, including those whose backups are missing.
    Groups(BTreeMap<GroupId, Name>),
    /// The end of the file, with a description of each group that it lacks.
    End { missing: Vec<DisplayText> },
}

impl Marker {
    pub(super) async fn write(&self, out: &mut (dyn AsyncWrite + Send + Unpin)) -> io::Result<()> {
        let line = serde_json::to_string(self)? + "\n";
        out.write_all(line.as_bytes()).await?;
        out.flush().await
    }
}

/// Finds the backups in an archive, or in a file without markers.
#[derive(Default)]
pub(super) struct ArchiveReader {
    /// The groups that the header lists, or `None` if the file has no header.
    pub(super) groups: Option<BTreeMap<GroupId, Name>>,
    awaits_end: bool,
}

impl ArchiveReader {
    /// Skips the markers, and returns whether a backup follows. Warns of missing groups.
    pub(super) async fn has_next(
        &mut self,
        input: &mut (impl AsyncBufRead + Unpin),
    ) -> io::Result<bool> {
        loop {
            match input.fill_buf().await?.first() {
                None if self.awaits_end => {
                    return Err(io::Error::other("it is truncated, and may lack groups"));
                }
                Some(b'{') => {}
                next => return Ok(next.is_some()),
            }
            let mut line = Vec::new();
            input
                .take(LINE_LEN_MAX)
                .read_until(b'\n', &mut line)
                .await?;
            let marker = serde_json::from_slice(&line);
            let marker = marker.map_err(|_| io::Error::other("it is corrupt, or not a backup"))?;
            self.awaits_end = matches!(marker, Marker::Groups(_));
            match marker {
                Marker::Groups(groups) => self.groups.get_or_insert_default().extend(groups),
                Marker::End { missing } => {
                    for group in missing {
                        note(format_args!("warning: the backup lacks {group}"));
                    }
                }
            }
        }
    }
}
