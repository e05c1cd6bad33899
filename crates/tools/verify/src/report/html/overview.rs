//! The table that opens the report: one row per keyspace, and why any operations were not checked.

use std::fmt::Write;

use consort_check::picture::escape;

use super::{format_count, format_micros};
use crate::checker::{CheckedKeyspace, LOSSES_ARE_LISTED, NOTHING_IS_LOST, Verdict};
use crate::report::{Availability, Run, unchecked};

pub fn keyspaces(page: &mut String, run: &Run) {
    page.push_str(
        "<h2>Keyspaces</h2><div class=\"card\"><table id=\"keyspaces\"><tr><th>keyspace<th>strategy<th>result\
         <th class=\"n\">operations<th class=\"n\">succeeded<th class=\"n\">longest<br>write gap\
         <th>acknowledged writes<br>(<code>writes</code> workload)<th class=\"n\">not checked</tr>",
    );
    for (number, checked) in run.keyspaces.iter().enumerate() {
        let samples = checked.recorder.lock();
        let availability = Availability::new(&samples.all, run.length_us);
        let unchecked = match unchecked(&checked.verdicts) {
            0 => "0".to_owned(),
            count => format!("<a href=\"#unchecked\">{}</a>", format_count(count)),
        };
        let listed = match checked.lost.len() {
            0 => String::new(),
            count => format!("<br><span class=\"muted\">all workloads: {count} in KEYSPACE LOST</span>"),
        };
        let _ = write!(
            page,
            "<tr><td><a href=\"#checks-{number}\">{}</a><td class=\"muted\">{}<td>{}<td class=\"n\">{}\
             <td class=\"n\">{:.1} %<td class=\"n\">{}<td>{}{listed}<td class=\"n\">{unchecked}</tr>",
            escape(&checked.name()),
            escape(&checked.keyspace.kind),
            result(&checked.verdicts),
            format_count(samples.all.len() as u64),
            100.0 * availability.success_rate(),
            availability.longest_write_gap(run.length_us).map_or("–".into(), format_micros),
            durability(&checked.verdicts),
        );
    }
    let _ = write!(
        page,
        "<tr><td><a href=\"#checks-cluster\">Cluster</a><td><td colspan=\"6\">{}</tr></table><p class=\"muted\">\
         The operations that did not succeed were refused or have an unknown outcome. Both are expected during \
         faults, and the checks take them into account.</p></div>",
        result(&run.cluster)
    );
}

/// The outcome of several checks, as HTML.
pub fn result(verdicts: &[Verdict]) -> String {
    let count = |name: &str| verdicts.iter().filter(|verdict| verdict.finding.name() == name).count();
    let (class, text) = match (count("invalid"), count("unknown"), verdicts.len()) {
        (.., 0) => ("muted", "no checks".to_owned()),
        (0, 0, all) => ("valid", format!("{all} of {all} checks passed")),
        (0, unknown, all) => ("unknown", format!("{unknown} of {all} checks undecided")),
        (invalid, _, all) => ("invalid", format!("{invalid} of {all} checks failed")),
    };
    format!("<span class=\"result {class}\">{text}</span>")
}

fn durability(verdicts: &[Verdict]) -> String {
    match verdicts.iter().find(|verdict| [NOTHING_IS_LOST, LOSSES_ARE_LISTED].contains(&&*verdict.check)) {
        None => "–".into(),
        Some(verdict) if !verdict.finding.is_valid() => {
            "<a class=\"invalid\" href=\"#violations\">see the violations</a>".into()
        }
        Some(Verdict { note: Some(loss), .. }) => format!("{}, as its guarantee permits", escape(loss)),
        Some(_) => "all present".into(),
    }
}

pub fn unchecked_operations(page: &mut String, run: &Run) {
    let affected: Vec<&CheckedKeyspace> =
        run.keyspaces.iter().filter(|checked| unchecked(&checked.verdicts) > 0).collect();
    if affected.is_empty() {
        return;
    }
    page.push_str(
        "<h2 id=\"unchecked\">Operations not checked</h2><div class=\"card\"><p><b>These numbers do not count \
         errors or missing data.</b> Some keyspaces acknowledge a write before it is replicated or synced, so \
         their guarantee makes an exception for certain faults. Most checks allow for such a loss. These \
         operations remain: writes that may have been on one disk only, and keys whose check cannot allow for it. What \
         became of acknowledged writes is checked separately, and shown in the <a href=\"#keyspaces\">first \
         table</a>.</p><table><tr><th>keyspace<th class=\"n\">operations<th>on keys</tr>",
    );
    for checked in affected {
        let _ = write!(
            page,
            "<tr><td>{}<td class=\"n\">{}<td>{}</tr>",
            escape(&checked.name()),
            format_count(unchecked(&checked.verdicts)),
            escape(&checked.exemption.reasons.join(", or "))
        );
    }
    page.push_str("</table></div>");
}

#[cfg(test)]
mod tests {
    use consort_check::Finding;

    use super::*;
    use crate::checker::simple_verdict;

    #[test]
    fn operations_left_out_by_several_checks_count_once() {
        let verdicts = [("sessions", 7), ("sessions", 7), ("counters", 2), ("backup", 2)]
            .map(|(workload, exempt)| Verdict { exempt, ..simple_verdict("", workload, Finding::Valid, 1) });
        assert_eq!(unchecked(&verdicts), 9);
    }

    #[test]
    fn writes_are_called_present_only_if_a_check_found_them() {
        let verdict = |finding| simple_verdict(NOTHING_IS_LOST, "writes", finding, 1);
        assert_eq!(durability(&[verdict(Finding::Valid)]), "all present");
        assert_eq!(durability(&[]), "–");
        let lost = Verdict { note: Some("3 lost".into()), ..verdict(Finding::Valid) };
        assert!(durability(&[lost]).starts_with("3 lost"));
        let undecided = [verdict(Finding::Unknown(String::new())), verdict(Finding::Valid)];
        assert!(durability(&undecided).contains("violations"));
        assert!(result(&undecided).contains("1 of 2 checks undecided"));
    }
}
