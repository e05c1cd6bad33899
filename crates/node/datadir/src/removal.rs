//! The file `removed`, which records that the cluster has removed or replaced this node.
//!
//! A supervisor restarts the node after it exits. The file makes that start wait instead of
//! failing again. It holds the node's id, and so means nothing once the node is rebuilt.

use std::fs;
use std::path::Path;

use consort_types::NodeId;

use crate::identity::replace_file;

pub fn record(folder: &Path, node: NodeId) {
    if let Err(reason) = replace_file(&folder.join("removed"), format!("{:016x}\n", node.0).as_bytes()) {
        tracing::warn!(reason = reason.to_string(), "cannot record that this node was removed");
    }
}

pub fn is_recorded(folder: &Path, node: NodeId) -> bool {
    fs::read_to_string(folder.join("removed")).is_ok_and(|text| text.trim() == format!("{:016x}", node.0))
}
