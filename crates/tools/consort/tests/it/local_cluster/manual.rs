//! Runs the commands of the README and the tutorial against `consort dev`, in the order shown, and compares
//! their outputs with the page.
//!
//! In a `console` block, `$ ` starts a shell command, a `redis-cli` prompt starts a line of its input, and
//! other lines are its output. `...` matches any text within a line or, on its own, any number of lines.
//! Only a command marked `# repeat` is retried.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use super::harness::{Dev, Folder, free_base_port};
use crate::clients::tools;

const START_CLUSTER: &str = "cargo run --release -- dev";
const DEFAULT_BASE_PORT: u16 = 7000;
const REPEAT_TIMEOUT: Duration = consort_testing::LIMIT;

#[test]
fn readme_runs_as_shown() {
    run_page("README.md");
}

#[test]
fn tutorial_runs_as_shown() {
    run_page("docs/tutorial.md");
}

fn run_page(name: &str) {
    if let Err(missing) = ["redis-cli", "curl"].into_iter().try_for_each(tools::require_program) {
        return tools::skip(name, &missing);
    }
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(name)).unwrap();
    let folder = Folder::new(&name.replace('/', "-"));
    let binaries = folder.path().join("target/release");
    fs::create_dir_all(&binaries).unwrap();
    std::os::unix::fs::symlink(crate::binary(), binaries.join("consort")).unwrap();
    let base_port = free_base_port(3);
    let steps = parse(&map_ports(&page, base_port));
    assert!(!steps.is_empty(), "{name} has no commands");

    // Preallocating log segments of the default size takes seconds on a busy disk.
    let small_segments = ["--set", "storage.segment_bytes=1MiB"];
    let dev = Dev::run(Dev::command(&folder, base_port, 3).args(small_segments), &folder);
    dev.wait_until_ready();
    for step in steps {
        if let Err(output) = step.check(folder.path()) {
            let Step { line, command, expected, .. } = step;
            panic!("{name}:{line}: $ {command}\nshown:\n{}\nactual:\n{output}", expected.join("\n"));
        }
    }
    assert_eq!(dev.stop(), Some(0));
}

/// Replaces the ports of a default `consort dev` with those of the test's cluster.
pub fn map_ports(page: &str, base_port: u16) -> String {
    let map = |token: &str| {
        let digits = token.trim_end_matches(|c: char| !c.is_ascii_digit());
        match digits.parse::<u16>() {
            Ok(port @ (7001..=7009 | 9000..=9009)) => {
                format!("{}{}", port - DEFAULT_BASE_PORT + base_port, &token[digits.len()..])
            }
            _ => token.to_owned(),
        }
    };
    page.split_inclusive(|c: char| !c.is_ascii_digit()).map(map).collect()
}

/// A shell command, with the input and output that the page shows.
#[derive(Default)]
struct Step {
    line: usize,
    command: String,
    input: String,
    expected: Vec<String>,
}

/// Extracts the steps of a page. Panics on any code that the test would not run.
fn parse(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut language = None;
    let mut cluster_started = false;
    for (line, text) in (1..).zip(page.lines()) {
        if let Some(tag) = text.strip_prefix("```") {
            language = language.xor(Some(tag));
            continue;
        }
        match language {
            None => assert!(!text.starts_with("    "), "line {line}: indented code is not tested"),
            Some("sh") => match text.split('#').next().unwrap_or_default().trim() {
                START_CLUSTER => cluster_started = true,
                "./test" => {}
                other => panic!("line {line}: `{other}` belongs in a console block"),
            },
            Some("console") => {
                assert!(cluster_started, "line {line}: `{START_CLUSTER}` must come first");
                if let Some(command) = text.strip_prefix("$ ") {
                    // Without a port, redis-cli would reach whichever server listens on 6379.
                    let names_ports = command.split("redis-cli").skip(1).all(|rest| rest.starts_with(" -p "));
                    assert!(names_ports, "line {line}: redis-cli needs -p");
                    steps.push(Step { line, command: command.to_owned(), ..Step::default() });
                    continue;
                }
                let step = steps.last_mut().expect("a command precedes its output");
                match text.strip_prefix("127.0.0.1:").and_then(|rest| rest.split_once("> ")) {
                    // Only an interactive redis-cli handles QUIT without printing a reply.
                    Some((_, "QUIT")) => {}
                    Some((_, input)) => step.input += &format!("{input}\n"),
                    None => step.expected.push(text.to_owned()),
                }
            }
            Some(other) => panic!("line {line}: a `{other}` block is not tested"),
        }
    }
    steps
}

impl Step {
    /// Runs the command in `folder`. Returns its last output if it fails or differs from the page.
    fn check(&self, folder: &Path) -> Result<(), String> {
        let expected: Vec<String> = self.expected.iter().map(|line| collapse_spaces(line)).collect();
        let deadline = Instant::now() + REPEAT_TIMEOUT;
        loop {
            let (succeeded, output) = self.run(folder);
            let actual: Vec<String> = output.lines().map(collapse_spaces).collect();
            if succeeded && lines_match(&expected, &actual) {
                return Ok(());
            }
            if !self.command.ends_with("# repeat") || Instant::now() > deadline {
                return Err(output);
            }
            thread::sleep(Duration::from_millis(100));
        }
    }

    fn run(&self, folder: &Path) -> (bool, String) {
        let mut shell = Command::new("sh");
        shell.args(["-c", &self.command]).current_dir(folder);
        // FAKETTY makes redis-cli format replies as on a terminal.
        shell.env("FAKETTY", "1").env("no_proxy", "*").env_remove("REDISCLI_AUTH");
        shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        child.stdin.take().unwrap().write_all(self.input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        (output.status.success(), tools::text(&output))
    }
}

/// Column widths depend on the values in a table, so they are not compared.
fn collapse_spaces(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn lines_match(expected: &[String], actual: &[String]) -> bool {
    match expected {
        [] => actual.is_empty(),
        [first, rest @ ..] if first == "..." => (0..=actual.len()).any(|at| lines_match(rest, &actual[at..])),
        [first, rest @ ..] => {
            actual.first().is_some_and(|line| line_matches(first, line)) && lines_match(rest, &actual[1..])
        }
    }
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((start, rest)) = pattern.split_once("...") else { return pattern == line };
    line.strip_prefix(start).is_some_and(|tail| {
        (0..=tail.len()).filter_map(|at| tail.get(at..)).any(|tail| line_matches(rest, tail))
    })
}

#[test]
fn wrong_pages_are_detected() {
    let passes = |block: &str| {
        let steps = parse(&format!("```sh\n{START_CLUSTER}\n```\n```console\n{block}\n```"));
        steps.iter().all(|step| step.check(&std::env::temp_dir()).is_ok())
    };
    assert!(passes("$ echo one two three\none ... three"));
    assert!(passes("$ seq 4\n1\n...\n4"));
    assert!(passes("$ cat\n127.0.0.1:7001> PING\nPING"));
    assert!(!passes("$ echo one two three\none ... two"), "different text");
    assert!(!passes("$ seq 2\n1"), "an extra line");
    assert!(!passes("$ seq 2\n...\n3"), "a missing line");
    assert!(!passes("$ false"), "a failing command");
}
