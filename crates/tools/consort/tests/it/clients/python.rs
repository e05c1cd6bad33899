//! redis-py (plain and cluster clients, users, leader kills under load), RQ, Celery and Django's cache, which
//! are built on it, and the dashboard in a browser.

use std::fs;
use std::process::Command;

use consort_check::format::file::run_checks;
use consort_check::linearizable::Budget;

use crate::clients::cluster::{Cluster, THREE_WORKERS};
use crate::clients::{setup, tools};

fn without_faults(test: &str, script: &str) {
    with_python(test, script, setup::start, |_, _| {});
}

fn with_cluster_client(test: &str, script: &str) {
    with_python(test, script, setup::start_for_cluster_clients, |_, _| {});
}

fn with_python(
    test: &str,
    script: &str,
    start: fn(&str) -> Cluster,
    prepare: impl FnOnce(&mut Command, &Cluster),
) -> Option<Cluster> {
    let python = match tools::python() {
        Ok(python) => python,
        Err(missing) => {
            tools::skip(test, &missing);
            return None;
        }
    };
    let cluster = start(test);
    setup::restrict_for_script(&cluster, script);
    let mut command = Command::new(python);
    command.env("PYTHONDONTWRITEBYTECODE", "1").arg(tools::scripts("python").join(script));
    prepare(&mut command, &cluster);
    tools::run(&mut command, &cluster);
    Some(cluster)
}

#[test]
#[ignore = "long: ./test clients"]
fn redis_py() {
    without_faults("redis_py", "plain.py");
}

#[test]
#[ignore = "long: ./test clients"]
fn redis_py_cluster() {
    with_cluster_client("redis_py_cluster", "cluster.py");
}

#[test]
#[ignore = "long: ./test clients"]
fn redis_py_and_glide_see_all_primaries() {
    with_cluster_client("redis_py_and_glide_see_all_primaries", "topology.py");
}

#[test]
#[ignore = "long: ./test clients"]
fn glide_reads_in_its_zone() {
    let start = |test: &str| {
        let zones = ["--regions", "a=1,b=1,c=1"];
        setup::start_with(
            test,
            &[zones, setup::CLUSTER_MODE, ["--set", "partitions=1"], ["--set", "timing.election_timeout=2s"]]
                .concat(),
        )
    };
    with_python("glide_reads_in_its_zone", "zones.py", start, |_, _| {});
}

#[test]
#[ignore = "long: ./test clients"]
fn redis_py_where_all_replicas_take_writes() {
    without_faults("redis_py_where_all_replicas_take_writes", "strategies.py");
}

#[test]
#[ignore = "long: ./test clients"]
fn sessions_and_rate_limits_on_two_sites() {
    without_faults("sessions_and_rate_limits_on_two_sites", "two_sites.py");
}

#[test]
#[ignore = "long: ./test clients"]
fn redis_py_users_and_levels() {
    with_cluster_client("redis_py_users_and_levels", "users.py");
}

#[test]
#[ignore = "long: ./test clients"]
fn redis_py_pipeline_across_a_temporary_refusal() {
    let test = "redis_py_pipeline_across_a_temporary_refusal";
    with_python(test, "interrupted.py", setup::start_for_faults, |_, _| {});
}

#[test]
#[ignore = "long: ./test clients"]
fn rq_and_celery_with_a_backlog() {
    with_python("rq_and_celery_with_a_backlog", "backlog.py", Cluster::start_distant, |_, _| {});
}

#[test]
#[ignore = "long: ./test clients"]
fn rq_and_celery() {
    without_faults("rq_and_celery", "queues.py");
}

#[test]
#[ignore = "long: ./test clients"]
fn programs_for_one_redis_survive_leader_kills() {
    let test = "programs_for_one_redis_survive_leader_kills";
    with_python(test, "single_redis.py", setup::start_default, |_, _| {});
}

#[test]
#[ignore = "long: ./test clients"]
fn job_queues_survive_growth() {
    let test = "job_queues_survive_growth";
    let modules = match tools::node_modules() {
        Ok(modules) => modules,
        Err(missing) => return tools::skip(test, &missing),
    };
    with_python(test, "growth.py", setup::start_default, |command, cluster| {
        let join = |number| {
            let settings = ["--set", THREE_WORKERS].map(String::from);
            [super::moves::join_command(cluster, number).1, settings.to_vec()].concat()
        };
        command
            .env("NODE_PATH", modules)
            .args([4, 5, 6].map(|number| serde_json::to_string(&join(number)).unwrap()));
    });
}

#[test]
#[ignore = "long: ./test clients"]
fn job_queues_survive_bursts() {
    let test = "job_queues_survive_bursts";
    let modules = match tools::node_modules() {
        Ok(modules) => modules,
        Err(missing) => return tools::skip(test, &missing),
    };
    let start = |test: &str| {
        setup::start_with(test, &["--set", "partitions=auto", "--set", "timing.election_timeout=2s"])
    };
    for resource in ["processor", "link", "disk"] {
        with_python(test, "bursts.py", start, |command, _| {
            _ = command.env("NODE_PATH", &modules).arg(resource)
        });
    }
}

#[test]
#[ignore = "long: ./test clients"]
fn the_manuals_setups_find_a_live_node() {
    let run = |fault: &str| -> Result<(), tools::Missing> {
        tools::require_program("haproxy")?;
        let folder = consort_testing::Folder::new("live-node");
        let mut command = tools::unshare()?;
        command.arg(tools::python()?).arg(tools::scripts("python").join("live_node.py"));
        command.arg(crate::binary()).arg(fault).env("NODE_PATH", tools::node_modules()?);
        let output = command.current_dir(folder.path()).output().unwrap();
        println!("{}", tools::text(&output));
        assert!(output.status.success(), "{fault}");
        Ok(())
    };
    if let Err(missing) = ["killed", "vanished", "frozen", "isolated"].into_iter().try_for_each(run) {
        tools::skip("the_manuals_setups_find_a_live_node", &missing);
    }
}

fn in_browser(test: &str, script: &str, start: fn(&str) -> Cluster, prepare: fn(&mut Command, &Cluster)) {
    let browser = match tools::browser() {
        Ok(browser) => browser,
        Err(missing) => return tools::skip(test, &missing),
    };
    with_python(test, script, start, |command, cluster| {
        command.env("CLIENT_TEST_BROWSER", browser).env("CLIENT_TEST_PAGES", cluster.dashboard_urls());
        prepare(command, cluster);
    });
}

#[test]
#[ignore = "long: ./test clients"]
fn the_page_in_a_browser() {
    in_browser("the_page_in_a_browser", "page.py", setup::start_for_faults, |_, _| {});
}

#[test]
#[ignore = "long: ./test clients"]
fn charts_and_colours_in_a_browser() {
    let start = |test: &str| {
        setup::start_with(test, &["--tls", "--set", "tls.client_mode=off", "--set", "admin_password=sesame"])
    };
    in_browser("charts_and_colours_in_a_browser", "dashboard.py", start, |command, cluster| {
        command.env("CLIENT_TEST_PAGES", cluster.dashboard_urls().replace("http:", "https:"));
        command.env("CLIENT_TEST_ADMIN_PASSWORD", "sesame");
    });
}

#[test]
#[ignore = "long: ./test clients"]
fn the_verify_report_in_a_browser() {
    let start = |test: &str| Cluster::start_single(test, &[THREE_WORKERS]);
    in_browser("the_verify_report_in_a_browser", "report.py", start, |command, cluster| {
        let out = cluster.folder().join("report");
        let mut verify = crate::command();
        verify.args(["verify", "--cluster", &cluster.addresses(), "--minutes", "0.15", "--rate", "100"]);
        tools::run(verify.args(["--seed", "1", "--fault", "<img>=true", "--out"]).arg(&out), cluster);
        command.env("CLIENT_TEST_REPORT", out);
    });
}

#[test]
#[ignore = "long: ./test clients"]
fn leaders_killed_under_load_lose_nothing() {
    let history = |cluster: &Cluster| cluster.folder().join("history.jsonl");
    let test = "leaders_killed_under_load_lose_nothing";
    let cluster =
        with_python(test, "failover.py", setup::start_for_faults_and_cluster_clients, |command, cluster| {
            command.env("CLIENT_TEST_HISTORY", history(cluster));
        });
    let Some(cluster) = cluster else { return };
    let text = fs::read_to_string(history(&cluster)).unwrap();
    for (check, finding) in run_checks(&text, Budget::default()).unwrap() {
        assert!(finding.is_valid(), "{check}: {finding}");
    }
}

#[test]
#[ignore = "long: ./test clients"]
fn pytest_redis() {
    let Ok(python) = tools::python().map_err(|missing| tools::skip("pytest_redis", &missing)) else { return };
    let folder = consort_testing::Folder::new("pytest");
    std::os::unix::fs::symlink(crate::binary(), folder.join("redis-server")).unwrap();
    let mut command = Command::new(python);
    command.args([
        "-B",
        "-m",
        "pytest",
        "-pno:cacheprovider",
        "--basetemp=run",
        "--redis-exec=./redis-server",
    ]);
    command.arg(tools::scripts("python").join("fixtures.py")).current_dir(folder.path());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", tools::text(&output));
}
