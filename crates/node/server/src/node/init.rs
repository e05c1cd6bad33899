//! `consort init`: the operator's request to found a cluster ([`consort_datadir::first_start`]).

use std::time::{Duration, Instant};

use consort_config::{Config, NodeConfig};
use consort_datadir::first_start::{Answer, Stage, Status};
use futures_util::future::join_all;

use crate::peer::probe;

const INTERVAL: Duration = Duration::from_millis(100);
/// A founder does not answer while it formats its folder, which is no obstacle worth reporting.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until all founders in `config` run and are empty, and then has them found the cluster. Returns
/// false, having changed nothing, if one of them is already a member. `on_wait` gets each new obstacle.
pub async fn init(config: &Config, on_wait: impl Fn(&str)) -> bool {
    let (mut is_asking, mut reported, mut quiet_since) = (false, None, Instant::now());
    loop {
        let answers = join_all(config.nodes.iter().map(async |founder| match is_asking {
            true => probe::ask_to_found(config, &founder.peer).await,
            false => probe::probe(config, &founder.peer, 0).await,
        }))
        .await;
        if answers.iter().any(Answer::is_member) {
            return is_asking;
        }
        let obstacle = obstacle(&config.nodes, &answers);
        match &obstacle {
            None if !std::mem::replace(&mut is_asking, true) => continue,
            None => quiet_since = Instant::now(),
            Some(text) if obstacle != reported && quiet_since.elapsed() >= REPORT_INTERVAL => {
                on_wait(text);
                (reported, quiet_since) = (obstacle, Instant::now());
            }
            Some(_) => {}
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn obstacle(founders: &[NodeConfig], answers: &[Answer]) -> Option<String> {
    let mut first = None;
    let obstacles = founders.iter().zip(answers).filter_map(|(founder, answer)| {
        let reason = match answer {
            Answer::Status(Status { name, .. }) if *name != founder.name => {
                format!("its address belongs to {}", name.escape_debug())
            }
            Answer::Status(Status { params, stage: Stage::Empty { .. }, .. }) => {
                first.get_or_insert(params).check_same(params).err()?.to_string()
            }
            other => other.describe(),
        };
        Some(format!("{}: {reason}", founder.name))
    });
    Some(Vec::from_iter(obstacles).join("; ")).filter(|text| !text.is_empty())
}
