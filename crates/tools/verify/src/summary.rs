//! What a run prints at its end, and the command that repeats it.

use std::path::Path;

use consort_client::terminal;
use consort_resp::redact;

use crate::Options;
use crate::report::{self, Run};

pub fn repro_command(options: &Options, seed: u64) -> String {
    let mut words = vec!["consort verify".to_owned()];
    match options.cluster.is_empty() {
        true => words.push(format!("--local {}", options.topology.arguments())),
        false => words.push(format!("--cluster {}", options.cluster.join(","))),
    }
    words.push(format!("--minutes {} --seed {seed} --rate {}", options.minutes, options.rate));
    if options.disaster {
        words.push("--disaster".to_owned());
    } else if !options.keyspaces.is_empty() {
        words.push(format!("--keyspaces {}", options.keyspaces.join(",")));
    }
    words.extend(options.upgrade_from.iter().map(|binary| format!("--upgrade-from '{}'", binary.display())));
    if options.power_cuts {
        words.push("--power-cuts".to_owned());
    }
    if !options.workloads.is_empty() {
        let names: Vec<&str> = options.workloads.iter().map(|kind| kind.name()).collect();
        words.push(format!("--workloads {}", names.join(",")));
    }
    if !options.faults.is_empty() && !options.disaster {
        words.push(format!("--faults '{}'", options.faults.join(",")));
    }
    let pairs = [
        ("set", &options.set),
        ("env", &options.environment),
        ("fault", &options.user_faults),
        ("undo", &options.user_undos),
    ];
    for (flag, values) in pairs {
        // The report may be shared, so redact secrets.
        let shown = |value: &String| match redact::mentions_secret(value) {
            true => format!("--{flag} '{}={}'", redact::name(value), redact::HIDDEN),
            false => format!("--{flag} '{value}'"),
        };
        words.extend(values.iter().map(shown));
    }
    words.join(" ")
}

pub fn summarise(run: &Run, out: &Path) {
    terminal::line(format_args!(
        "{} operations, {} faults of {} kinds, checked in {:.1} s",
        run.operations(),
        run.faults.len(),
        run.fault_kinds().len(),
        run.check_time_ms as f64 / 1e3
    ));
    for (keyspace, verdict) in run.verdicts() {
        let note = verdict.note.as_ref().map(|note| format!(" ({note})")).unwrap_or_default();
        terminal::line(format_args!(
            "  {:<8} {:<18} {:<13} {}{note}",
            verdict.finding.name(),
            keyspace,
            verdict.workload,
            verdict.check
        ));
    }
    run.skipped.iter().for_each(|reason| terminal::line(format_args!("  skipped  {reason}")));
    for checked in &run.keyspaces {
        if let count @ 1.. = report::unchecked(&checked.verdicts) {
            let (name, all) = (checked.name(), checked.recorder.lock().all.len());
            terminal::line(format_args!("{name} has {count} of {all} operations that are not checked"));
        }
    }
    for (keyspace, verdict) in run.verdicts().filter(|(_, verdict)| !verdict.finding.is_valid()) {
        terminal::lines(format_args!("\n{keyspace}, {}: {}", verdict.workload, verdict.finding));
    }
    terminal::lines(format_args!("\n{}; report: {}", run.summary(), out.join("report.html").display()));
}
