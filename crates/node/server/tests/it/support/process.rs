//! Stands in for `consort server`, which this crate cannot depend on.

use std::{fs, io};

use consort_server::StartMode;
use consort_server::config::{Address, Sources, load};

/// Set this to 4 to give three workers to the nodes that do not set `workers`.
const PROCESSORS: &str = "CLUSTER_TEST_PROCESSORS";

/// Runs a node until SIGTERM. Does nothing unless the process was started by a cluster.
pub fn run() {
    let has = |flag: &str| std::env::args().any(|word| word == flag);
    let value = |flag: &str| std::env::args().skip_while(|word| word != flag).nth(1);
    let Some(path) = value("--config") else { return };
    std::thread::spawn(|| {
        let _ = io::stdin().read_line(&mut String::new());
        std::process::exit(1)
    });
    let text = fs::read_to_string(&path).expect("read the configuration");
    let sources = Sources { file: Some((&path, &text)), ..Sources::default() };
    let mut config = load(sources).expect("the configuration is valid").config;
    // The number of workers must not depend on the machine.
    let processors = std::env::var(PROCESSORS).map_or(1, |count| count.parse().expect("a number"));
    config.development.processors.get_or_insert(processors);
    let start = match value("--join") {
        Some(address) => StartMode::Join(Address::parse(&address).expect("an address")),
        None if has("--bootstrap") => StartMode::Bootstrap,
        None if has("--rebuild") => StartMode::Rebuild(None),
        None => StartMode::Normal,
    };
    let start = if has("--force-new-cluster") { StartMode::ForceNewCluster(Box::new(start)) } else { start };
    consort_server::log::start(&config.node, &config.log, config.log_format);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let ran = runtime.block_on(async {
        let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())
            .expect("signals can be handled");
        consort_server::run(
            config,
            start,
            |_, _| Err(std::io::Error::other("these nodes have no store")),
            None,
            drop,
            async move {
                terminate.recv().await;
            },
        )
        .await
    });
    match ran {
        Ok(()) => std::process::exit(0),
        Err(failure) => {
            eprintln!("failure: {failure}");
            std::process::exit(1);
        }
    }
}
