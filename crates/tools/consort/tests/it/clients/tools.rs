//! Finds and installs the tools that the client tests need.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{env, thread};

use crate::clients::cluster::Cluster;

/// The reason why a test cannot run here.
pub struct Missing(String);

/// Panics instead if `CONSORT_REQUIRE_CLIENTS` is set.
pub fn skip(test: &str, missing: &Missing) {
    let required = env::var_os("CONSORT_REQUIRE_CLIENTS").is_some_and(|value| !value.is_empty());
    assert!(!required, "{test} cannot run: {}", missing.0);
    eprintln!("skipped: {test}: {}", missing.0);
}

pub fn scripts(language: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../clients").join(language)
}

pub fn require_program(program: &str) -> Result<(), Missing> {
    match Command::new(program).arg("--version").output() {
        Ok(_) => Ok(()),
        Err(error) => Err(Missing(format!("{program}: {error}"))),
    }
}

/// A command that runs its arguments as root in new namespaces, whose processes all end with the first.
pub fn unshare() -> Result<Command, Missing> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child"]);
        command
    };
    run_installer(unshare().args(["ip", "link", "add", "type", "bridge"]))?;
    Ok(unshare())
}

pub fn browser() -> Result<String, Missing> {
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let found = names.iter().find(|name| require_program(name).is_ok());
    found.map(|name| (*name).to_owned()).ok_or_else(|| Missing("no Chromium".into()))
}

/// The interpreter of a virtual environment with only the required packages.
pub fn python() -> Result<PathBuf, Missing> {
    require_program("python3")?;
    let requirements = fs::read_to_string(scripts("python").join("requirements.txt")).unwrap();
    ensure_installed("python", &requirements, |folder| {
        run_installer(Command::new("python3").args(["-m", "venv"]).arg(folder))?;
        let mut install = Command::new(folder.join("bin/pip"));
        install.args(["install", "--quiet", "--disable-pip-version-check", "--requirement"]);
        run_installer(install.arg(scripts("python").join("requirements.txt")))
    })
    .map(|folder| folder.join("bin/python"))
}

pub fn node_modules() -> Result<PathBuf, Missing> {
    require_program("node")?;
    require_program("npm")?;
    let requirements = fs::read_to_string(scripts("node").join("package-lock.json")).unwrap();
    ensure_installed("node", &requirements, |folder| {
        fs::create_dir_all(folder).map_err(|error| Missing(error.to_string()))?;
        for file in ["package.json", "package-lock.json", ".npmrc"] {
            fs::copy(scripts("node").join(file), folder.join(file)).unwrap();
        }
        run_installer(Command::new("npm").arg("ci").current_dir(folder))
    })
    .map(|folder| folder.join("node_modules"))
}

/// A file lock serializes concurrent test processes.
fn ensure_installed(
    name: &str,
    requirements: &str,
    install: impl FnOnce(&Path) -> Result<(), Missing>,
) -> Result<PathBuf, Missing> {
    let parent = Path::new(env!("CARGO_TARGET_TMPDIR")).join("clients");
    fs::create_dir_all(&parent).unwrap();
    let lock = File::create(parent.join(format!("{name}.lock"))).unwrap();
    lock.lock().unwrap();
    let (folder, mark) = (parent.join(name), parent.join(format!("{name}.installed")));
    if fs::read_to_string(&mark).ok().as_deref() != Some(requirements) {
        let _ = fs::remove_dir_all(&folder);
        install(&folder)?;
        fs::write(&mark, requirements).unwrap();
    }
    Ok(folder)
}

fn run_installer(command: &mut Command) -> Result<(), Missing> {
    let name = format!("{command:?}");
    let output = command.output().map_err(|error| Missing(format!("{name}: {error}")))?;
    if output.status.success() { Ok(()) } else { Err(Missing(format!("{name}: {}", text(&output)))) }
}

pub fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

pub fn run(command: &mut Command, cluster: &Cluster) -> String {
    let output = command
        .env("CLIENT_TEST_NODES", cluster.addresses())
        .env("CLIENT_TEST_CLUSTER", cluster.folder())
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let printed = text(&output);
    println!("{command:?}\n{printed}");
    assert!(output.status.success(), "{} ({})", output.status, thread::current().name().unwrap_or("test"));
    printed
}
