//! Renders the report as HTML.

mod overview;
mod timeline;

use std::fmt::Write;

use consort_check::Finding;
use consort_check::picture::escape;

use super::Run;
use super::figures::{Availability, BUCKET_US, Latency};
use crate::checker::{CheckedKeyspace, Verdict};
use crate::faults::FaultRecord;
use crate::staleness::to_svg;

const STYLE: &str = "\
:root{color-scheme:light}body{font:15px/1.5 system-ui,sans-serif;margin:0;color:#1d2733;background:#f6f7f9}\
main{max-width:1160px;margin:0 auto;padding:24px}h1{font-size:26px;margin:0 0 4px}h2{font-size:19px;margin:32px 0 8px}\
.card{background:#fff;border:1px solid #dfe3e8;border-radius:8px;padding:16px;margin:12px 0;overflow-x:auto}\
table{border-collapse:collapse;width:100%;font-size:13.5px}td,th{text-align:left;padding:5px 10px 5px 0;border-bottom:1px solid #eceff2;vertical-align:top}\
th{color:#5b6875;font-weight:600}.n{text-align:right;font-variant-numeric:tabular-nums}td.n{white-space:nowrap}\
.valid{color:#1a7f4b}.invalid{color:#c62828;font-weight:700}.unknown{color:#a65f00;font-weight:700}\
pre{background:#f3f5f7;padding:12px;border-radius:6px;white-space:pre-wrap;overflow-wrap:anywhere;font-size:12.5px;line-height:1.45}\
.big{font-size:20px;font-weight:700}.muted{color:#5b6875}code{background:#eef1f4;padding:1px 5px;border-radius:4px}\
a{color:#1d5fa8}summary{cursor:pointer}details.card{padding:8px 16px;margin:6px 0}details>div{scroll-margin-top:60px}\
.result{white-space:nowrap}tr:target{background:#fff4d6}.card p{margin:8px 0}#timeline{min-width:760px}td.n,th.n{padding-right:18px}\
#faults td:nth-child(3){min-width:230px}#faults .n{padding-right:10px}\
svg{max-width:100%;height:auto}.key span{display:inline-block;width:11px;height:11px;border-radius:2px;margin:0 4px 0 14px}";

pub fn page(run: &Run) -> String {
    let headline = run.summary();
    let class = match run.count() {
        (_, 1.., _) => "invalid",
        _ if run.held() => "valid",
        _ => "unknown",
    };
    let mut page = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\
         <title>consort verify: {headline}</title><style>{STYLE}</style></head><body><main>\
         <h1>consort verify</h1><p class=\"big {class}\">{headline}</p>\n"
    );
    summary(&mut page, run);
    overview::keyspaces(&mut page, run);
    timeline::draw(&mut page, run);
    counterexamples(&mut page, run);
    overview::unchecked_operations(&mut page, run);
    verdicts(&mut page, run);
    availability(&mut page, run);
    stale(&mut page, run);
    statistics(&mut page, run);
    faults(&mut page, run);
    page.push_str("</main></body></html>\n");
    page
}

fn summary(page: &mut String, run: &Run) {
    let kinds = run.fault_kinds();
    let _ = write!(
        page,
        "<div class=\"card\"><b>{}</b> operations in {:.0} s, <b>{}</b> faults of <b>{}</b> kinds, checked \
         in {:.1} s; the cluster recovered {:.1} s after healing. Seed <b>{}</b>, version {}.<br><span \
         class=\"muted\">Reproduce: <code>{}</code> (same fault plan; the interleaving of operations may \
         differ)</span>",
        format_count(run.operations() as u64),
        run.length_us as f64 / 1e6,
        run.faults.len(),
        kinds.len(),
        run.check_time_ms as f64 / 1e3,
        run.recovery_time_ms as f64 / 1e3,
        run.seed,
        escape(&run.version),
        escape(&run.command),
    );
    for text in &run.skipped {
        let _ = write!(page, "<br><span class=\"unknown\">Skipped:</span> {}", escape(text));
    }
    page.push_str("</div>");
}

fn verdicts(page: &mut String, run: &Run) {
    page.push_str("<h2>Guarantees</h2>");
    for (number, checked) in run.keyspaces.iter().enumerate() {
        let (name, kind) = (escape(&checked.name()), escape(&checked.keyspace.kind));
        let title = format!("<b>{name}</b> <span class=\"muted\">{kind}</span>");
        let guarantee = format!("<p>Guarantee: {}</p>", escape(&checked.keyspace.guarantee));
        checks(page, &number.to_string(), &title, &guarantee, &checked.verdicts);
    }
    checks(page, "cluster", "<b>Cluster</b>", "", &run.cluster);
}

/// The table is collapsed if all checks passed. `title` and `introduction` are HTML.
fn checks(page: &mut String, id: &str, title: &str, introduction: &str, verdicts: &[Verdict]) {
    let open = if verdicts.iter().all(|verdict| verdict.finding.is_valid()) { "" } else { " open" };
    let _ = write!(
        page,
        "<details class=\"card\"{open}><summary>{title} {}</summary><div id=\"checks-{id}\">{introduction}\
         <table>{HEAD}",
        overview::result(verdicts)
    );
    verdicts.iter().for_each(|verdict| row(page, verdict));
    page.push_str("</table></div></details>");
}

const HEAD: &str = "<tr><th>workload<th>check<th>verdict<th class=\"n\">operations<th class=\"n\">time</tr>";

fn row(page: &mut String, verdict: &Verdict) {
    let name = verdict.finding.name();
    let mut details = verdict.note.clone().unwrap_or_default();
    if verdict.exempt > 0 {
        let text = format!("{} further operations not checked", format_count(verdict.exempt as u64));
        details = if details.is_empty() { text } else { format!("{details}; {text}") };
    }
    let details = if details.is_empty() {
        details
    } else {
        format!(" <span class=\"muted\">({})</span>", escape(&details))
    };
    let _ = write!(
        page,
        "<tr><td>{}<td>{}<td class=\"{name}\">{name}{details}<td class=\"n\">{}<td class=\"n\">{} ms</tr>",
        escape(verdict.workload),
        escape(&verdict.check),
        format_count(verdict.operations as u64),
        verdict.milliseconds
    );
}

fn counterexamples(page: &mut String, run: &Run) {
    let failed: Vec<_> = run.verdicts().filter(|(_, verdict)| !verdict.finding.is_valid()).collect();
    if failed.is_empty() {
        return;
    }
    page.push_str("<h2 id=\"violations\">Violations</h2>");
    for (keyspace, verdict) in failed {
        let (pattern, text) = match &verdict.finding {
            Finding::Invalid(example) => (example.pattern, example.text.as_str()),
            Finding::Unknown(reason) => ("undecided", reason.as_str()),
            Finding::Valid => continue,
        };
        let _ = write!(
            page,
            "<div class=\"card\"><b>{}</b>, {}: {} <span class=\"{}\">{}</span>",
            escape(&keyspace),
            verdict.workload,
            escape(&verdict.check),
            verdict.finding.name(),
            escape(pattern)
        );
        if let Some(picture) = &verdict.picture {
            let _ = write!(page, "<div>{picture}</div>");
        }
        let _ = write!(
            page,
            "<pre>{}</pre><span class=\"muted\">Times are microseconds since the workload \
             started.</span></div>",
            escape(text)
        );
    }
}

fn availability(page: &mut String, run: &Run) {
    page.push_str(
        "<h2>Availability</h2><p class=\"key muted\">Operations per half second:<span \
         style=\"background:#2a9d8f\"></span>succeeded<span style=\"background:#e9c46a\"></span>refused<span \
         style=\"background:#d62828\"></span>unknown<span \
         style=\"background:#f4a261;opacity:.4\"></span>fault active</p>",
    );
    for checked in &run.keyspaces {
        let samples = checked.recorder.lock();
        let availability = Availability::new(&samples.all, run.length_us);
        let _ = write!(
            page,
            "<div class=\"card\"><b>{}</b> <span class=\"muted\">{}; {:.2} % succeeded</span>{}</div>",
            escape(&checked.name()),
            escape(&checked.keyspace.kind),
            100.0 * availability.success_rate(),
            chart(&availability, &run.faults, run.length_us)
        );
    }
}

fn chart(availability: &Availability, faults: &[FaultRecord], length: u64) -> String {
    let (width, height, bottom) = (1100.0, 120.0, 18.0);
    let steps = &availability.buckets;
    let max_count = steps.iter().map(|step| step.iter().sum::<u32>()).max().unwrap_or(1).max(1);
    let x = |time: u64| time as f64 / length.max(1) as f64 * width;
    let mut svg = format!(
        "<svg viewBox=\"0 0 {width} {}\" font-size=\"10\" font-family=\"system-ui,sans-serif\" role=\"img\">",
        height + bottom
    );
    for fault in faults {
        let bar_width = (x(fault.to) - x(fault.from)).max(2.0);
        let _ = write!(
            svg,
            "<rect x=\"{:.1}\" y=\"0\" width=\"{bar_width:.1}\" height=\"{height}\" fill=\"#f4a261\" fill-opacity=\".3\"><title>{}</title></rect>",
            x(fault.from),
            escape(&fault.what)
        );
    }
    let bar_width = (x(BUCKET_US) - 0.4).max(0.6);
    for (number, step) in steps.iter().enumerate() {
        let mut base = height;
        for (count, colour) in step.iter().zip(["#2a9d8f", "#e9c46a", "#d62828"]) {
            let bar_height = f64::from(*count) / f64::from(max_count) * (height - 6.0);
            base -= bar_height;
            if *count > 0 {
                let _ = write!(
                    svg,
                    "<rect x=\"{:.1}\" y=\"{base:.1}\" width=\"{bar_width:.1}\" height=\"{bar_height:.1}\" fill=\"{colour}\"/>",
                    x(number as u64 * BUCKET_US)
                );
            }
        }
    }
    for tick in 0..=10 {
        let time = length * tick / 10;
        let anchor = if tick == 0 {
            "start"
        } else if tick == 10 {
            "end"
        } else {
            "middle"
        };
        let _ = write!(
            svg,
            "<text x=\"{:.1}\" y=\"{}\" fill=\"#5b6875\" text-anchor=\"{anchor}\">{:.0} s</text>",
            x(time),
            height + 13.0,
            time as f64 / 1e6
        );
    }
    svg.push_str("</svg>");
    svg
}

fn stale(page: &mut String, run: &Run) {
    let curves: Vec<&CheckedKeyspace> =
        run.keyspaces.iter().filter(|checked| !checked.curve.is_empty()).collect();
    if curves.is_empty() {
        return;
    }
    page.push_str(
        "<h2>Staleness</h2><p class=\"key muted\">Share of R = 1 reads that miss a write acknowledged with \
         W = 1 on another node, while no fault was active:<span \
         style=\"background:#d62828\"></span>measured, with 95 % confidence intervals<span \
         style=\"background:#1d5fa8\"></span>predicted from read and write latencies (Bailis et al., \
         probabilistically bounded staleness, 2012)</p>",
    );
    for checked in curves {
        let _ = write!(
            page,
            "<div class=\"card\"><b>{}</b> <span class=\"muted\">{}; {} reads</span><br>{}</div>",
            escape(&checked.name()),
            escape(&checked.keyspace.kind),
            format_count(checked.curve.iter().map(|point| point.reads as u64).sum()),
            to_svg(&checked.curve)
        );
    }
}

fn statistics(page: &mut String, run: &Run) {
    page.push_str(
        "<h2>Statistics</h2><div class=\"card\"><table><tr><th>keyspace<th class=\"n\">reads<th \
         class=\"n\">p50<th class=\"n\">p99<th class=\"n\">writes<th class=\"n\">p50<th class=\"n\">p99<th \
         class=\"n\">stale reads<th class=\"n\">oldest value read<th class=\"n\">lost, \
         listed<th>refusals</tr>",
    );
    for checked in &run.keyspaces {
        let samples = checked.recorder.lock();
        let (reads, writes) = (Latency::new(&samples.all, false), Latency::new(&samples.all, true));
        let refusals: Vec<String> = samples
            .refusals
            .iter()
            .map(|(reason, count)| format!("{reason} {}", format_count(*count)))
            .collect();
        let _ = write!(
            page,
            "<tr><td>{}<td class=\"n\">{}<td class=\"n\">{}<td class=\"n\">{}<td class=\"n\">{}<td class=\"n\">{}<td class=\"n\">{}\
             <td class=\"n\">{} of {}<td class=\"n\">{}<td class=\"n\">{}<td>{}</tr>",
            escape(&checked.name()),
            format_count(reads.count as u64),
            format_micros(reads.p50),
            format_micros(reads.p99),
            format_count(writes.count as u64),
            format_micros(writes.p50),
            format_micros(writes.p99),
            checked.staleness.stale_count(),
            format_count(checked.staleness.ages.len() as u64),
            format_micros(checked.staleness.quantile(1.0)),
            checked.listed_lost,
            escape(&refusals.join(", "))
        );
    }
    page.push_str("</table></div>");
}

fn faults(page: &mut String, run: &Run) {
    page.push_str(
        "<h2>Faults</h2><p class=\"muted\">For each keyspace: the share of operations that succeeded during the \
         fault, and below it the longest gap between writes.</p><div class=\"card\"><table id=\"faults\"><tr><th class=\"n\">start<th \
         class=\"n\">duration<th>fault",
    );
    let figures: Vec<(&CheckedKeyspace, Availability)> = run
        .keyspaces
        .iter()
        .map(|checked| (checked, Availability::new(&checked.recorder.lock().all, run.length_us)))
        .collect();
    for (checked, _) in &figures {
        let _ = write!(page, "<th class=\"n\">{}", escape(&checked.name()));
    }
    page.push_str("</tr>");
    for (number, fault) in run.faults.iter().enumerate() {
        let note =
            fault.note.as_ref().map(|note| format!("<br><span class=\"muted\">{}</span>", escape(note)));
        let _ = write!(
            page,
            "<tr id=\"fault-{number}\"><td class=\"n\">{:.1} s<td class=\"n\">{:.1} s<td>{}{}",
            fault.from as f64 / 1e6,
            (fault.to - fault.from) as f64 / 1e6,
            escape(&fault.what),
            note.unwrap_or_default()
        );
        for (_, availability) in &figures {
            let (share, longest) = availability.during(fault.from, fault.to);
            let _ = write!(
                page,
                "<td class=\"n\">{:.0} %<br><span class=\"muted\">{}</span>",
                100.0 * share,
                format_micros(longest)
            );
        }
        page.push_str("</tr>");
    }
    page.push_str("</table></div>");
}

fn format_micros(microseconds: u64) -> String {
    match microseconds {
        0 => "0".into(),
        1..10_000 => format!("{:.1} ms", microseconds as f64 / 1e3),
        10_000..1_000_000 => format!("{} ms", microseconds / 1000),
        _ => format!("{:.1} s", microseconds as f64 / 1e6),
    }
}

fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(' ');
        }
        text.push(digit);
    }
    text
}
