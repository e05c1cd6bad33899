//! Lets a client send the same `FUNCTION LOAD`, `DELETE` or `RESTORE` to every primary.
//!
//! Redis Cluster keeps libraries per node, so cluster clients broadcast these commands. Here the first one
//! changes the whole cluster, and the others would fail with "already exists" or "not found". Each node
//! therefore records the changes made through other nodes, and accepts the matching command once. A second
//! one at the same node fails, as in Redis.

use std::collections::VecDeque;

use bytes::Bytes;
use consort_process::sync::Mutex;

use super::{Edit, Registry, RestorePolicy};

/// Enough for a `RESTORE ... FLUSH` that replaces the maximum of 100 libraries by 100 others.
const MAX_CHANGES: usize = 200;

#[derive(Debug)]
struct LibraryChange {
    name: Bytes,
    /// `None` if the library was deleted.
    text: Option<Bytes>,
}

/// Library changes that no client has requested through this node, oldest first.
#[derive(Debug, Default)]
pub(super) struct RemoteChanges(Mutex<VecDeque<LibraryChange>>);

impl RemoteChanges {
    /// Records the differences between two versions of the libraries.
    pub fn record(&self, before: &Registry, after: &Registry) {
        let text_in = |registry: &Registry, name| registry.libraries.get(name).map(|(_, text)| text.clone());
        let mut changes = self.0.lock();
        for name in before.libraries.keys().chain(after.libraries.keys()) {
            let text = text_in(after, name);
            if text != text_in(before, name) {
                changes.retain(|changed| changed.name != *name);
                changes.push_back(LibraryChange { name: name.clone(), text });
            }
        }
        let excess = changes.len().saturating_sub(MAX_CHANGES);
        changes.drain(..excess);
    }

    /// Whether exactly this library was loaded through another node.
    pub fn was_loaded(&self, text: &Bytes) -> bool {
        self.0.lock().iter().any(|changed| changed.text.as_ref() == Some(text))
    }

    /// Whether the library of this name was deleted through another node.
    pub fn was_deleted(&self, name: &Bytes) -> bool {
        self.0.lock().iter().any(|changed| changed.name == *name && changed.text.is_none())
    }

    /// Forgets the changes that a successful edit accounts for.
    pub fn acknowledge(&self, edit: &Edit) {
        self.0.lock().retain(|changed| match edit {
            Edit::Load { text, .. } => changed.text.as_ref() != Some(text),
            Edit::Delete(name) => changed.name != *name,
            Edit::Flush | Edit::Restore { policy: RestorePolicy::Flush, .. } => false,
            Edit::Restore { texts, .. } => changed.text.as_ref().is_none_or(|text| !texts.contains(text)),
        });
    }
}
