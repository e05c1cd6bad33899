//! The scripts and functions that this node knows, and those that keep a worker busy.

mod cache;
pub mod functions;
pub mod long_running;
pub mod run_id;

use std::sync::Arc;

pub use self::cache::{Name, Origin, ScriptCache};
use self::functions::Functions;
use self::long_running::LongScripts;
use self::run_id::RunId;

#[derive(Clone, Debug)]
pub struct Scripts {
    cache: Arc<ScriptCache>,
    functions: Arc<Functions>,
    long_running: Arc<LongScripts>,
    run_id: Arc<RunId>,
}

impl Scripts {
    accessors! {
        cache: ScriptCache,
        functions: Arc<Functions>,
        long_running: LongScripts,
        run_id: RunId,
    }

    pub(crate) fn new(incarnation: u64) -> Scripts {
        let (cache, functions, long_running) = Default::default();
        Scripts { cache, functions, long_running, run_id: Arc::new(RunId::new(incarnation)) }
    }
}
