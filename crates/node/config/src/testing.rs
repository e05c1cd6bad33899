//! Helpers for unit tests.

use crate::{Config, Sources, load};

/// The configuration of the first of three nodes: n1, n2, n3.
pub fn three_nodes() -> Config {
    let nodes = (1..=3)
        .map(|n| {
            format!(
                "[[nodes]]\nname = \"n{n}\"\nclient = \"127.0.0.1:700{n}\"\npeer = \"127.0.0.1:800{n}\"\n"
            )
        })
        .collect::<String>();
    let text = format!("name = \"n1\"\npartitions = 12\nworkers = 1\n{nodes}");
    let sources = Sources { file: Some(("consort.toml", &text)), ..Sources::default() };
    load(sources).expect("the configuration is valid").config
}
