//! Checks recorded histories with known verdicts: a few fixtures, and the full corpora if available.

use std::path::{Path, PathBuf};

use consort_check::format::{ReadError, jepsen_etcd, porcupine_kv};
use consort_check::model::{Register, Strings};
use consort_check::{Budget, Verdict, check};

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn verdict(path: &Path) -> Verdict {
    let text = read(path);
    if path.extension().is_some_and(|extension| extension == "log") {
        check::<Register>(&unwrap_history(path, jepsen_etcd::read(&text)), Budget::default())
    } else {
        check::<Strings>(&unwrap_history(path, porcupine_kv::read(&text)), Budget::default())
    }
}

fn unwrap_history<T>(path: &Path, history: Result<T, ReadError>) -> T {
    history.unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn assert_verdict(path: &Path, expected: &str) {
    let verdict = verdict(path);
    let right = match expected {
        "ok" => verdict.is_valid(),
        "bad" => verdict.is_invalid(),
        other => panic!("unknown verdict {other}"),
    };
    assert!(right, "{} should be {expected}: {verdict}", path.display());
}

#[test]
fn fixtures() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    assert_verdict(&folder.join("etcd_002_ok.log"), "ok");
    assert_verdict(&folder.join("etcd_000_bad.log"), "bad");
    assert_verdict(&folder.join("kv_c01_ok.txt"), "ok");
    assert_verdict(&folder.join("kv_c01_bad.txt"), "bad");
}

#[test]
fn corpora() {
    let Some(folder) = std::env::var_os("CONSORT_CORPORA").map(PathBuf::from) else {
        println!("skipped: CONSORT_CORPORA is not set");
        return;
    };
    let verdicts = read(&folder.join("VERDICTS.tsv"));
    let mut checked = 0;
    for line in verdicts.lines() {
        let (file, expected) = line.split_once('\t').expect("file, tab, verdict");
        assert_verdict(&folder.join(file), expected);
        checked += 1;
    }
    println!("{checked} verdicts match");
    assert!(checked > 0);
}
