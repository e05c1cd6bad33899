//! `cargo xtask dist`: runs `deploy/dist`, which makes the files of a release.

use std::os::unix::process::CommandExt;
use std::process::Command;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Only these steps (build, package) or architectures (x86_64, aarch64).
    only: Vec<String>,
}

pub fn run(arguments: &Arguments) -> Result<(), String> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/dist");
    Err(format!("{script}: {}", Command::new(script).args(&arguments.only).exec()))
}
