//! Says what the loss of each region would do, from the predictions of `KEYSPACE EXPLAIN`.

use consort_resp::Escaped;

use super::alarm::list;
use super::describe_keyspace;
use crate::catalogue::{Answer, Catalogue, Fault, Loss, explain};

/// One sentence for each region, if there are several.
pub fn region_losses(catalogue: &Catalogue) -> Vec<String> {
    let regions = Some(catalogue.nodes_by_region()).filter(|regions| regions.len() > 1);
    let mut lines = Vec::new();
    for (region, nodes) in regions.into_iter().flatten() {
        let (fault, mut stopped, mut at_risk) =
            (Fault::Down(nodes.into_iter().collect()), Vec::new(), Vec::new());
        for prefix in catalogue.keyspaces.keys() {
            let Some(explained) = explain(catalogue, prefix, &fault) else { continue };
            if explained.sides.iter().any(|side| side.writes.worst() == Some(Answer::Refused)) {
                stopped.push(describe_keyspace(prefix));
            }
            if explained.loss != Loss::None {
                at_risk.push(describe_keyspace(prefix));
            }
        }
        let place = |names: Vec<String>| match names.len() == catalogue.keyspaces.len() {
            true => Some("everywhere".into()),
            false => list(names).map(|names| format!("in {names}")),
        };
        let writes = place(stopped).map_or("go on".into(), |place| format!("stop {place}"));
        let loss = place(at_risk).map_or("no acknowledged write is lost".into(), |place| {
            format!("acknowledged writes can be lost {place}")
        });
        lines.push(format!("without region {}: writes {writes}; {loss}", Escaped(region.as_bytes())));
    }
    lines
}
