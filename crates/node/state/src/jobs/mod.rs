//! The progress of this node's background work.

pub mod defrag;
pub mod imports;
pub mod rewrite;
pub mod saves;

use std::sync::Arc;

use self::defrag::Defrag;
use self::imports::Imports;
use self::rewrite::Rewrite;
use self::saves::Saves;

#[derive(Clone, Debug)]
pub struct Jobs {
    defrag: Arc<Defrag>,
    imports: Arc<Imports>,
    rewrite: Arc<Rewrite>,
    saves: Arc<Saves>,
}

impl Jobs {
    accessors! {
        defrag: Defrag,
        imports: Arc<Imports>,
        rewrite: Arc<Rewrite>,
        saves: Arc<Saves>,
    }

    pub(crate) fn new(workers: usize) -> Jobs {
        let (imports, rewrite, saves) = Default::default();
        Jobs { defrag: Arc::new(Defrag::new(workers)), imports, rewrite, saves }
    }
}
