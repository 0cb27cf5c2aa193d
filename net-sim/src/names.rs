//! Replaces node ids with host names in logs and error messages.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;

/// A mapping from the node ids of a run to host names.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HostNameMap(BTreeMap<PeerId, String>);

impl HostNameMap {
    /// Adds an id of `host`. A host that restarts without its key has several.
    pub(crate) fn insert(&mut self, id: PeerId, host: &str) {
        self.0.insert(id, host.to_owned());
    }

    /// Returns `text` with each node id replaced by the name of its host.
    pub(crate) fn replace_ids(&self, text: &str) -> String {
        let named = |text: String, (id, name): (&PeerId, &String)| {
            text.replace(&id.to_string(), name)
                .replace(&id.short(), name)
        };
        self.0.iter().fold(text.to_owned(), named)
    }
}

/// A log writer that replaces node ids with host names and writes each line to standard error in a
/// single call.
pub(crate) struct NamedLog(pub(crate) HostNameMap);

impl Write for NamedLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let named = self.0.replace_ids(&String::from_utf8_lossy(line));
        io::stderr().write_all(named.as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_and_short_ids_are_replaced_with_host_names() {
        let [ann, bob] = [[0xa1; 32], [0xb2; 32]].map(PeerId::from_bytes);
        let mut names = HostNameMap::default();
        names.insert(ann, "ann");
        names.insert(bob, "bob");
        let text = format!("{} follows {ann}, not c3c3c3c3c3", bob.short());
        assert_eq!(names.replace_ids(&text), "bob follows ann, not c3c3c3c3c3");
    }
}
