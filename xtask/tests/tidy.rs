//! Repository style checks: file length, module headers, no unfinished-work markers, no machine-specific
//! paths or hosts, and no broken links.
//!
//! They cover every file that git tracks or would track.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The maximum length of a Rust file, in lines. Aim for less than half of it.
const MAX_FILE_LINES: usize = 900;
/// Each release in the changelog has fewer words than this.
const RELEASE_WORD_LIMIT: usize = 1_500;

struct File {
    /// Relative to the repository root, with `/` separators.
    path: String,
    text: String,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
}

fn files() -> Vec<File> {
    let output = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(root())
        .output()
        .expect("git lists the files of the repository");
    assert!(output.status.success(), "git: {}", String::from_utf8_lossy(&output.stderr));
    let paths = String::from_utf8(output.stdout).unwrap();
    let files: Vec<File> = paths
        .split_terminator('\0')
        // Skip files that are deleted but still in the index, and binary fixtures.
        .filter_map(|path| {
            Some(File { path: path.into(), text: fs::read_to_string(root().join(path)).ok()? })
        })
        .collect();
    assert!(files.iter().any(|file| file.path == "Cargo.toml"), "the file list belongs to this repository");
    files
}

fn rust_files() -> impl Iterator<Item = File> {
    files().into_iter().filter(|file| file.path.ends_with(".rs"))
}

fn expect_none(rule: &str, violations: Vec<String>) {
    assert!(violations.is_empty(), "{rule}:\n{}", violations.join("\n"));
}

#[test]
fn files_are_not_too_long() {
    let long = rust_files().map(|file| (file.text.lines().count(), file.path));
    let long = long.filter(|(lines, _)| *lines > MAX_FILE_LINES);
    expect_none(
        "file too long; split it by topic",
        long.map(|(lines, path)| format!("{path}: {lines} lines")).collect(),
    );
}

#[test]
fn releases_in_the_changelog_are_not_too_long() {
    let text = fs::read_to_string(root().join("CHANGELOG.md")).unwrap();
    let releases: Vec<&str> = text.split("\n## ").skip(1).collect();
    assert!(!releases.is_empty(), "each release has a second-level heading");
    for release in releases {
        let (name, words) = (release.lines().next().unwrap(), word_count(release));
        assert!(words < RELEASE_WORD_LIMIT, "{name} has {words} words; keep it under {RELEASE_WORD_LIMIT}");
    }
}

fn word_count(text: &str) -> usize {
    text.split_whitespace().count()
}

#[test]
fn modules_start_with_a_doc_comment() {
    let undocumented = rust_files().filter(|file| !file.text.starts_with("//!"));
    expect_none("a module must begin with //!", undocumented.map(|file| file.path).collect());
}

#[test]
fn no_unfinished_work_markers() {
    // The markers are split so that this file does not match itself.
    let marks = [["TO", "DO"], ["FIX", "ME"], ["XX", "X:"], ["to", "do!("], ["unimplem", "ented!("]];
    expect_none(
        "finish the work, or document the omission as deliberate",
        lines_with(&marks, |path| !path.ends_with(".json")),
    );
}

#[test]
fn log_lines_use_no_debug_formatting() {
    let mut violations = Vec::new();
    for file in rust_files().filter(|file| file.path.starts_with("crates/")) {
        for name in ["error!(", "warn!(", "info!(", "debug!(", "trace!(", " log!("] {
            for (start, _) in file.text.match_indices(name) {
                let (rest, mut depth) = (&file.text[start..], 0);
                let end = rest.find(|letter| {
                    depth += i32::from(letter == '(') - i32::from(letter == ')');
                    letter == ')' && depth == 0
                });
                let call = &rest[..end.unwrap_or(rest.len())];
                if ["(?", " ?", "?}"].iter().any(|mark| call.contains(mark)) {
                    violations.push(format!("{}: {call})", file.path));
                }
            }
        }
    }
    expect_none("operators read the log, so use names and Display", violations);
}

/// The files that decode or convert the data of cluster versions at which the binary no longer serves.
const DECODERS: [&str; 4] = [
    "crates/node/datadir/src/identity.rs",
    "crates/protocol/cluster/src/catalogue/record.rs",
    "crates/protocol/cluster/src/catalogue/upgrade.rs",
    "crates/protocol/cluster/src/model/version.rs",
];

/// Whether a line names a cluster version below `oldest`, or asks whether the version is `oldest` or later.
fn names_old_version(line: &str, oldest: u32) -> bool {
    let has = |prefix: &str, number: u32| {
        let name = format!("{prefix}{number}");
        line.match_indices(&name).any(|(at, _)| !line[at + name.len()..].starts_with(char::is_numeric))
    };
    (1..oldest).any(|number| has("Version::V", number) || has("Version(", number))
        || (1..=oldest).any(|number| has("is_version_", number))
        || [">= Version::V", "< Version::V", "require(Version::V"].iter().any(|test| has(test, oldest))
}

/// Raising `Version::OLDEST` makes this test list the behaviour that can then be deleted.
#[test]
fn only_decoders_name_versions_that_are_no_longer_served() {
    let source = fs::read_to_string(root().join(DECODERS[3])).unwrap();
    let (_, rest) = source.split_once("const OLDEST: Version = Version::V").expect("it names a version");
    let oldest: u32 = rest.split(';').next().unwrap().parse().unwrap();
    let mut found = Vec::new();
    // Tests make old data.
    let is_product = |path: &str| !path.ends_with("tests.rs") && !path.contains("tests/");
    for file in rust_files().filter(|file| is_product(&file.path) && !DECODERS.contains(&&*file.path)) {
        let code = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for (number, line) in code.lines().enumerate().filter(|(_, line)| names_old_version(line, oldest)) {
            found.push(format!("{}:{}: {}", file.path, number + 1, line.trim()));
        }
    }
    expect_none("convert old data where it is decoded, and delete old behaviour", found);
}

#[test]
fn old_versions_are_recognized() {
    for line in ["version < Version::V3", "Version(4)", "version >= Version::V5 &&", "view.is_version_5"] {
        assert!(names_old_version(line, 5), "{line}");
    }
    for line in ["version >= Version::V6", "OLDEST = Version::V5", "Version::V10", "Version(number)"] {
        assert!(!names_old_version(line, 5), "{line}");
    }
}

#[test]
fn no_machine_specific_paths_or_hosts() {
    let paths = [["/wo", "rk/"], ["/ro", "ot/"], ["/home", "/"]];
    expect_none("machine-specific path", lines_with(&paths, |_| true));
    let hosts = [
        ["artif", "actory"],
        ["index.crates", ".io"],
        ["static.crates", ".io"],
        ["registry.npm", "js"],
        ["py", "pi.org"],
        ["python", "hosted"],
        ["deb.deb", "ian.org"],
    ];
    expect_none("package registry host", lines_with(&hosts, |_| true));
    let resolved = [["\"resol", "ved\""]];
    expect_none(
        "lock file with registry URLs",
        lines_with(&resolved, |path| path.ends_with("package-lock.json")),
    );
}

/// The lines that contain any of the markers, each of which is given in two halves.
fn lines_with(marks: &[[&str; 2]], include: impl Fn(&str) -> bool) -> Vec<String> {
    let marks: Vec<String> = marks.iter().map(|pieces| pieces.concat()).collect();
    let mut found = Vec::new();
    for file in files().into_iter().filter(|file| include(&file.path)) {
        for (number, line) in file.text.lines().enumerate() {
            if marks.iter().any(|mark| line.contains(mark)) {
                found.push(format!("{}:{}: {}", file.path, number + 1, line.trim()));
            }
        }
    }
    found
}

#[test]
fn documentation_links_resolve() {
    let mut broken = Vec::new();
    for file in files().into_iter().filter(|file| file.path.ends_with(".md")) {
        let folder = root().join(&file.path).parent().unwrap().to_path_buf();
        for target in links(&file.text) {
            let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
            let linked = if path.is_empty() { root().join(&file.path) } else { folder.join(path) };
            if !linked.exists() {
                broken.push(format!("{}: {target}", file.path));
            } else if !anchor.is_empty() && path.ends_with(".md") | path.is_empty() {
                let text = fs::read_to_string(&linked).unwrap();
                if !headings(&text).any(|heading| heading == anchor) {
                    broken.push(format!("{}: {target}: no such heading", file.path));
                }
            }
        }
    }
    expect_none("broken link", broken);
}

/// The targets of links to repository files, excluding code blocks.
fn links(text: &str) -> Vec<&str> {
    let mut links = Vec::new();
    let mut in_code = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        let mut rest = line;
        while let Some(begin) = rest.find("](").filter(|_| !in_code) {
            rest = &rest[begin + 2..];
            let Some(end) = rest.find(')') else { break };
            let target = rest[..end].trim();
            if !target.contains("://") && !target.starts_with("mailto:") {
                links.push(target);
            }
            rest = &rest[end..];
        }
    }
    links
}

/// The anchors of the headings: lower case, with hyphens for spaces and no punctuation.
fn headings(text: &str) -> impl Iterator<Item = String> {
    text.lines().filter(|line| line.starts_with('#')).map(|line| {
        let words = line.trim_start_matches('#').trim().to_lowercase();
        let kept = words.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.map(|c| if c == ' ' { '-' } else { c }).collect()
    })
}

#[test]
fn links_and_headings_are_recognized() {
    let text = "# One: two `three`\n[a](b.md#c) and [d](https://e) [f](#g)\n```\n[not](this)\n```\n";
    assert_eq!(links(text), ["b.md#c", "#g"]);
    assert_eq!(headings(text).collect::<Vec<_>>(), ["one-two-three"]);
}

/// The top-level modules of each layered crate, lowest first. Modules in one entry may not import each other.
const LAYERS: [(&str, &[&str]); 5] = [
    (
        "protocol/data",
        &[
            "counts defrag disposal effort errors eviction number partial",
            "database glob reply_memory varint",
            "slot",
            "location",
            "capture collection sketch",
            "entry mutation",
            "item table",
            "crdt",
            "view",
            "context rdb watch",
            "commands",
            "load",
            "registry",
            "route",
            "events",
            "feed stamp",
            "transaction",
            "script",
            "prepare moving read_run",
            "cross_group",
        ],
    ),
    (
        "tools/backup",
        &[
            "encryption format progress spool store time",
            "arguments dataset inventory",
            "incarnation plain_text replay",
            "resume retention source",
            "read redis write",
            "base",
            "create follow list restore verify",
            "cli",
        ],
    ),
    (
        "protocol/cluster",
        &[
            "bug",
            "model",
            "admission cluster_clock failure folder_history nearest sampling",
            "catalogue",
            "recovery",
            "contract",
            "health",
            "backup export feed_relay mover",
        ],
    ),
    (
        "protocol/session",
        &[
            "bug client errors job read_queues router",
            "write_queues",
            "pubsub run transaction transaction_gate transaction_queues wait_list",
            "publish read_run tracking withholding",
            "receivers replies state",
            "node",
            "coordinator",
            "blocking",
            "dispatch",
        ],
    ),
    ("node/server", &["polled", "peer", "worker", "ops", "client", "node"]),
];

/// The line number and first segment of every path in `source` that starts at the crate root. `depth` is the
/// module's depth. A glob import or an alias of the root has an empty segment.
fn root_imports(source: &str, depth: usize) -> Vec<(usize, String)> {
    let without_comment = |line: &str| format!(" {line}").split(" //").next().unwrap_or_default().to_owned();
    let code = source.lines().map(without_comment).collect::<Vec<_>>().join("\n");
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
    let mut imports = Vec::new();
    for root in ["crate".to_owned(), vec!["super"; depth].join("::")] {
        for (at, _) in code.match_indices(&root).filter(|(at, _)| code[..*at].ends_with(is_separator)) {
            let rest = &code[at + root.len()..];
            let paths = match rest.strip_prefix("::") {
                Some(path) => path.strip_prefix('{').map_or(vec![path], list_items),
                None if rest.starts_with(" as ") => vec![""],
                None => continue,
            };
            let line = code[..at].lines().count();
            let segments = paths.into_iter().filter_map(|path| path.split(is_separator).next());
            imports.extend(segments.map(|segment| (line, segment.to_owned())));
        }
    }
    imports
}

/// The items of a `use` list. `text` begins after the opening brace.
fn list_items(text: &str) -> Vec<&str> {
    let (mut items, mut start, mut depth) = (Vec::new(), 0, 0);
    for (at, letter) in text.char_indices() {
        if depth == 0 && matches!(letter, ',' | '}') {
            items.push(text[start..at].trim());
            start = at + 1;
        }
        depth += i32::from(letter == '{') - i32::from(letter == '}');
        if depth < 0 {
            break;
        }
    }
    items.retain(|item| !item.is_empty());
    items
}

#[test]
fn folders_import_only_lower_layers() {
    let mut violations = Vec::new();
    for file in rust_files() {
        for (name, layers) in LAYERS {
            let Some(path) = file.path.strip_prefix(&format!("crates/{name}/src/")) else { continue };
            if ["lib.rs", "testing.rs"].contains(&path)
                || path.ends_with("tests.rs")
                || path.contains("tests/")
            {
                continue;
            }
            let rank = |folder: &str| layers.iter().position(|layer| layer.split(' ').any(|f| f == folder));
            let folder = path.split('/').next().unwrap().trim_end_matches(".rs");
            let own = rank(folder).unwrap_or_else(|| panic!("{} is in no layer", file.path));
            let depth = path.split('/').count() - usize::from(path.ends_with("mod.rs"));
            let source = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            for (line, import) in root_imports(source, depth) {
                // A re-export at the crate root has no rank: it would hide the layer that it comes from.
                if import != folder && rank(&import).is_none_or(|rank| rank >= own) {
                    violations.push(format!("{}:{line}: crate::{import}", file.path));
                }
            }
        }
    }
    expect_none("a folder may import only lower layers (see ARCHITECTURE.md)", violations);
}

#[test]
fn imports_from_the_crate_root_are_recognized() {
    let names = |source| root_imports(source, 2).into_iter().map(|(_, name)| name).collect::<Vec<_>>();
    assert_eq!(names("use crate::node::Node; // crate::peer"), ["node"]);
    assert_eq!(names("use super::super::shard::Shard;"), ["shard"]);
    assert_eq!(names("use crate::{Shard, model};"), ["Shard", "model"]);
    assert_eq!(names("use crate::{\n    view::{Found, View},\n    route,\n};"), ["view", "route"]);
    assert_eq!(names("open(\"s3://bucket\", crate::random())"), ["random"]);
    assert_eq!(names("use crate::*;\nuse super::super as root;"), ["", ""]);
    assert!(names("use super::Replica;\npub(crate) use other_crate::Name;").is_empty());
    assert_eq!(root_imports("//! crate::view\nuse super::Table;", 1), [(2, "Table".to_owned())]);
}

#[test]
fn comments_fit_the_formatter_width() {
    let mut wide = Vec::new();
    for file in rust_files() {
        for (number, line) in file.text.lines().enumerate() {
            // Table rows cannot be wrapped.
            if line.trim_start().starts_with("//") && line.chars().count() > 110 && !line.ends_with('|') {
                wide.push(format!("{}:{}", file.path, number + 1));
            }
        }
    }
    expect_none("wrap comments at 110 columns", wide);
}

/// The server's tests are in the binary's package, because Cargo builds a binary only for its own tests.
const SERVER_TESTS: &str = "crates/tools/consort/tests/server/";

#[test]
fn modules_and_tests_follow_one_convention() {
    let paths: Vec<String> = rust_files().map(|file| file.path).collect();
    let misplaced = paths.iter().filter(|path| {
        let children = format!("{}/", path.trim_end_matches(".rs"));
        let in_tests = path.starts_with("crates/") && path.split('/').nth(3) == Some("tests");
        path.ends_with("_tests.rs")
            || paths.iter().any(|other| other.starts_with(&children))
            || in_tests && path.split('/').nth(4) != Some("it") && !path.starts_with(SERVER_TESTS)
    });
    expect_none("use name/mod.rs, a child module `tests`, and tests/it", misplaced.cloned().collect());
    expect_none("a path attribute", lines_with(&[["#[pa", "th ="]], |path| path.ends_with(".rs")));
}

#[test]
fn architecture_names_existing_code() {
    let text = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let quoted = text.split('`').skip(1).step_by(2).filter_map(|path| path.split_once('/'));
    let sources = quoted.flat_map(|(name, path)| {
        ["protocol", "node", "tools", "test"]
            .map(|folder| (root().join(format!("crates/{folder}/{name}/src")), path))
    });
    let paths: Vec<PathBuf> =
        sources.filter(|(src, _)| src.is_dir()).map(|(src, path)| src.join(path)).collect();
    assert!(paths.len() > 20, "the page names its files as `crate/path`");
    let missing = paths.iter().filter(|path| !path.exists()).map(|path| path.display().to_string());
    expect_none("ARCHITECTURE.md names a missing file", missing.collect());
}
