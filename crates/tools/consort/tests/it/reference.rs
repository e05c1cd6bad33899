//! Tests `--version`, the completion scripts and the man pages.

use std::fs;
use std::process::Command;

use crate::local_cluster::harness::Folder;

fn printed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn version_names_a_commit_of_this_repository() {
    let version = printed(crate::command().arg("--version"));
    let commit = version.strip_prefix(concat!("consort ", env!("CARGO_PKG_VERSION"), " (")).unwrap();
    let commit = commit.strip_suffix(")\n").unwrap();
    assert_eq!(printed(Command::new("git").args(["cat-file", "-t", commit])), "commit\n");
}

#[test]
fn bash_completes_subcommands_and_flags() {
    let script = printed(crate::command().args(["completions", "bash"]));
    let folder = Folder::new("completions");
    fs::write(folder.path().join("script"), script).unwrap();
    for (before, word, expected) in [("", "ser", "server\n"), ("server", "--reb", "--rebuild\n")] {
        let complete = format!(
            ". ./script; COMP_WORDS=(consort {before} {word}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
             _consort consort {word} \"${{COMP_WORDS[COMP_CWORD - 1]}}\"; echo \"${{COMPREPLY[@]}}\""
        );
        assert_eq!(
            printed(Command::new("bash").args(["-c", &complete]).current_dir(folder.path())),
            expected
        );
    }
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        assert!(printed(crate::command().args(["completions", shell])).contains("rebuild"), "{shell}");
    }
}

#[test]
fn man_pages_cover_subcommands_without_values_of_the_environment() {
    let folder = Folder::new("man");
    let pages = folder.path().join("man1");
    printed(crate::command().arg("man").arg(&pages).env("CONSORT_PASSWORD", "hunter2"));
    let page = |name: &str| fs::read_to_string(pages.join(name)).unwrap();
    assert!(page("consort.1").contains("consort\\-server(1)"));
    assert!(page("consort-server.1").contains("rebuild"));
    let status = page("consort-ctl-status.1");
    assert!(status.contains("CONSORT_PASSWORD") && !status.contains("hunter2"), "{status}");
}
