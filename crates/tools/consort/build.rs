//! Finds the commit for `consort --version`. Only this crate has a build script, so a new commit does not
//! rebuild the libraries.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

const DIGITS: usize = 12;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // For builds from a source archive or in a container, which have no repository.
    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    let given = env::var("SOURCE_COMMIT").ok().filter(|commit| !commit.is_empty());
    if given.as_ref().is_some_and(|commit| !commit.bytes().all(|byte| byte.is_ascii_hexdigit())) {
        return println!("cargo::error=SOURCE_COMMIT must be a commit's hexadecimal id");
    }
    let built_from = match given.or_else(packaged_commit).or_else(checked_out_commit) {
        Some(commit) => commit.chars().take(DIGITS).collect(),
        None => "unknown commit".to_owned(),
    };
    println!("cargo::rustc-env=BUILT_FROM={built_from}");
}

/// `cargo package` records the commit as `"sha1": "..."`.
fn packaged_commit() -> Option<String> {
    let record = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    Some(record.split_once("\"sha1\"")?.1.split('"').nth(1)?.to_owned())
}

fn checked_out_commit() -> Option<String> {
    // An unpacked archive may lie inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    // A commit changes the branch's file; the log also covers packed branches.
    let branch = git(&["symbolic-ref", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        // Cargo would rerun the script at every build for a missing file.
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
